"""Large checkpoints, blobs and downloads are not copied into memory, and the size limits agree."""

import mmap

import pytest

from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN
from gossamer.common.cbor import encode
from gossamer.common.limits import Limits
from gossamer.gossip.blobs import download
from gossamer.gossip.blobs.download import BlobDownload, PartialDownloadCache
from gossamer.gossip.blobs.manifests import Blob, BlobMissing, path_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, MANIFEST_BYTES_MAX, Manifest
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.messages import ProbeSnapshot, SnapshotVote
from gossamer.gossip.messages import BLOB_BYTES_MAX, BlobRef
from gossamer.node.home.disk import LocalDisk
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.outer.state import decode_state
from gossamer.training.spec.models import PARAMETERS_MAX
from gossamer.training.spec.run_spec import SpecError, parse_run_spec

LARGE = bytes(MAPPED_FILE_BYTES_MIN + 8)
GIB = 1 << 30


def damage(file):
    file.unlink()
    file.write_bytes(LARGE[:-1] + b"x")


def test_largest_model_fits_in_a_blob_that_can_be_fetched_and_resumed():
    assert 4 * PARAMETERS_MAX <= BLOB_BYTES_MAX == Limits().shard_bytes_max <= Limits().kept_chunks_bytes_max
    manifest = Manifest(size=BLOB_BYTES_MAX, chunks=[bytes(32)] * (BLOB_BYTES_MAX // CHUNK_BYTES))
    assert len(encode(manifest)) <= MANIFEST_BYTES_MAX


def test_snapshot_votes_with_oversized_blobs_are_refused():
    fits, too_large = (BlobRef(root=bytes(32), size=size) for size in (GIB, GIB + 1))
    snapshot = ProbeSnapshot(probes=1, settlement=fits, state=fits)
    assert SnapshotVote(snapshot=snapshot, certificate=fits)
    with pytest.raises(ValueError, match="1 GiB"):
        SnapshotVote(snapshot=snapshot, certificate=too_large)
    with pytest.raises(ValueError, match="1 GiB"):
        ProbeSnapshot(probes=1, settlement=fits, state=too_large)


def test_two_billion_parameters_can_be_trained_except_in_one_byte_mode():
    spec = 'name = "a"\ninit = "shared"\n[model]\nwidth = 2048\nlayers = {}\n'
    assert parse_run_spec(spec.format(42)).model.parameters > 2e9
    with pytest.raises(SpecError, match="2,147,483,648"):
        parse_run_spec(spec.format(43))
    with pytest.raises(SpecError, match="one-byte mode is 268,435,456"):
        parse_run_spec(spec.format(6) + "[one_byte]\n")


async def test_large_checkpoint_is_mapped_and_verified(tmp_path):
    checkpoints = Checkpoints(LocalDisk(tmp_path))
    await checkpoints.save(1, b"older")
    await checkpoints.save(2, LARGE)
    newest = await checkpoints.load()
    assert isinstance(newest.state.obj, mmap.mmap)
    assert bytes(newest.state) == LARGE
    damage(max(tmp_path.glob("checkpoints/*")))
    assert (await checkpoints.load()).state == b"older"


async def test_large_state_is_mapped_from_its_blob_and_verified(tmp_path):
    store = BlobStore(LocalDisk(tmp_path), quota_bytes=GIB, cache_bytes=0)
    ref = await store.put(LARGE)
    data = await store.view(ref)
    assert isinstance(data.obj, mmap.mmap)
    decode_state(data, len(LARGE) // 8).momentum[-1] = 1.0
    assert any(data[-4:]), "the state is a view of the mapping"
    damage(tmp_path / path_of(ref))
    with pytest.raises(BlobMissing, match="damaged"):
        await store.view(ref)


async def test_large_download_resumes_in_place(monkeypatch):
    monkeypatch.setattr(download, "COPIED_DOWNLOAD_BYTES_MAX", 0)
    blob, cache = Blob.of(b"x" * (CHUNK_BYTES + 5)), PartialDownloadCache(Limits())
    first, second = BlobDownload(blob.ref, []), BlobDownload(blob.ref, [])
    first.accept_manifest(blob.manifest)
    first.chunk_buffer(1)[:] = b"xxxxx"
    first.accept_chunk(1, "peer")
    first.save_to(cache)
    assert cache.size_of(blob.ref) == 5
    second.resume_from(saved := cache.take(blob.ref))
    assert saved.bytes_held == blob.ref.size
    assert second.buffer is first.buffer
    assert (list(second.unrequested), second.chunks[1]) == ([0], b"xxxxx")
