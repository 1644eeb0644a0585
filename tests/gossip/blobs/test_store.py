"""The blob store returns exactly what was stored or nothing, respects its quota, and survives restarts."""

import errno
import os

import pytest
import trio
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.cbor import encode
from gossamer.gossip.blobs.file_backed import FileBackedBlobs
from gossamer.gossip.blobs.manifests import FOLDER, BlobMissing, chunk_count, chunk_size, manifest_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.blobs.store import BlobStore, StoreFull
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.disk import SimDisk
from tests.gossip.world import MemoryDisk


def blob(number, size=1000):
    return bytes([number]) * size


async def test_root_matches_the_documented_format():
    data = bytes(range(256)) * (CHUNK_BYTES // 100)
    ref, manifest = await manifest_of(data)
    chunks = [
        blake3(data[start : start + CHUNK_BYTES]).digest() for start in range(0, len(data), CHUNK_BYTES)
    ]
    assert manifest == Manifest(size=len(data), chunks=chunks)
    assert ref == BlobRef(root=blake3(encode(manifest)).digest(), size=len(data))


@given(st.integers(1, 1 << 30))
def test_chunks_cover_the_blob_exactly(size):
    ref = BlobRef(root=bytes(32), size=size)
    count = chunk_count(ref)
    assert (
        sum(chunk_size(ref, index) for index in (0, count - 1)[: min(count, 2)])
        + max(0, count - 2) * CHUNK_BYTES
        == size
    )
    assert chunk_size(ref, count) <= 0 < chunk_size(ref, count - 1)


async def test_put_and_get_across_a_restart():
    disk = MemoryDisk()
    store = BlobStore(disk, quota_bytes=1 << 20)
    ref = await store.put(blob(1))
    assert await store.get(ref) == blob(1)
    again = BlobStore(disk, quota_bytes=1 << 20)
    assert not again.holds(ref)
    await again.load()
    assert again.holds(ref)
    assert await again.get(ref) == blob(1)
    assert (await again.manifest(ref)).size == 1000


@pytest.mark.parametrize("byte", [0, 500, 999])
async def test_corrupt_blob_is_missing_and_can_be_put_again(byte):
    disk = MemoryDisk()
    ref = await BlobStore(disk, quota_bytes=1 << 20).put(blob(1))
    store = BlobStore(disk, quota_bytes=1 << 20)
    await store.load()
    disk.flip_bit(next(iter(disk.files)), byte)
    with pytest.raises(BlobMissing, match="damaged"):
        await store.get(ref)
    assert not store.holds(ref)
    assert disk.files == {}
    assert store.statistics().damaged == 1
    assert await store.put(blob(1)) == ref
    assert await store.get(ref) == blob(1)


@pytest.mark.parametrize("volatile", [False, True])
async def test_put_replaces_a_torn_file_that_has_not_been_read(volatile):
    disk = MemoryDisk()
    ref = await BlobStore(disk, quota_bytes=1 << 20).put(blob(1))
    disk.flip_bit(next(iter(disk.files)), 0)
    store = BlobStore(disk, quota_bytes=1 << 20, cache_bytes=0)
    await store.load()
    await store.put(blob(1), volatile=volatile)
    await store.sync(ref)
    assert list(disk.files.values()) == [blob(1)]


async def test_truncated_and_foreign_files_are_removed_on_load():
    disk = MemoryDisk()
    ref = await BlobStore(disk, quota_bytes=1 << 20).put(blob(1))
    path = next(iter(disk.files))
    disk.files = {path: blob(1)[:-1], "shards/notes.txt": b"hello"}
    store = BlobStore(disk, quota_bytes=1 << 20)
    await store.load()
    assert not store.holds(ref)
    assert disk.files == {}


async def test_quota_evicts_the_oldest_unpinned_blob():
    store = BlobStore(MemoryDisk(), quota_bytes=3000)
    first = await store.put(blob(1), owner="mine")
    second, third = await store.put(blob(2)), await store.put(blob(3))
    fourth = await store.put(blob(4))
    assert [store.holds(ref) for ref in (first, second, third, fourth)] == [True, False, True, True]
    store.unpin("mine")
    await store.put(blob(5))
    assert not store.holds(first)
    assert store.statistics().bytes_held == 3000


async def test_pins_count_per_owner():
    store = BlobStore(MemoryDisk(), quota_bytes=1000)
    ref = await store.put(blob(1), owner="a")
    store.pin(ref, "b")
    store.unpin("a")
    with pytest.raises(StoreFull, match="in use"):
        await store.put(blob(2))
    assert store.holds(ref)
    store.unpin("b")
    await store.put(blob(2))
    assert not store.holds(ref)


async def test_full_disk_evicts_unpinned_blobs_and_then_raises():
    disk = MemoryDisk(capacity_bytes=2500)
    store = BlobStore(disk, quota_bytes=1 << 20)
    spare = await store.put(blob(1))
    pinned = await store.put(blob(2), owner="mine")
    third = await store.put(blob(3), owner="mine")
    assert [store.holds(ref) for ref in (spare, pinned, third)] == [False, True, True]
    with pytest.raises(StoreFull, match="disk is full") as caught:
        await store.put(blob(4))
    assert caught.value.fix
    assert await store.get(pinned) == blob(2)
    assert store.statistics().bytes_held == 2000


async def test_memory_is_bounded_and_disk_serves_the_rest():
    store = BlobStore(MemoryDisk(), quota_bytes=1 << 20, cache_bytes=4500)
    refs = [await store.put(blob(number)) for number in range(6)]
    assert store.statistics().bytes_in_memory == 4000
    assert [await store.get(ref) for ref in refs] == [blob(number) for number in range(6)]
    assert store.statistics().bytes_in_memory == 4000
    large = await store.put(bytes(1200))
    assert await store.get(large) == bytes(1200)
    assert store.statistics().bytes_in_memory == 4000, "a large blob is not cached"


async def test_volatile_blobs_are_not_written_while_they_fit_in_memory() -> None:
    disk = MemoryDisk()
    store = BlobStore(disk, quota_bytes=1 << 20, cache_bytes=5000)
    refs = [await store.put(blob(number), owner="merge", volatile=True) for number in range(4)]
    persistent = [await store.put(blob(number)) for number in range(10, 20)]
    assert len(disk.files) == 2 + 10, "only two volatile blobs fit in half of the cache"
    assert store.statistics().bytes_in_memory <= 5000
    assert store.statistics().bytes_on_disk == sum(map(len, disk.files.values()))
    assert [await store.get(ref) for ref in refs + persistent[:1]] == [
        blob(number) for number in (0, 1, 2, 3, 10)
    ]
    await store.release("merge")
    assert not any(map(store.holds, refs))
    assert len(disk.files) == 10
    again = [await store.put(blob(number), volatile=True) for number in range(2)]
    assert len(disk.files) == 10, "the release freed memory"
    assert await store.get(again[1]) == blob(1)


async def test_volatile_blob_is_written_when_it_must_persist() -> None:
    for sync in (False, True):
        disk = MemoryDisk()
        store = BlobStore(disk, quota_bytes=1 << 20)
        ref = await store.put(blob(1), volatile=True)
        assert not disk.files
        await (store.sync(ref) if sync else store.put(blob(1)))
        await store.put(blob(1), volatile=True)
        later = BlobStore(disk, quota_bytes=1 << 20)
        await later.load()
        assert await later.get(ref) == blob(1)
        assert store.statistics().bytes_in_memory == store.statistics().bytes_held == 1000


async def test_volatile_blob_survives_a_full_disk() -> None:
    disk = MemoryDisk(capacity_bytes=500)
    store = BlobStore(disk, quota_bytes=1 << 20)
    ref = await store.put(blob(1), volatile=True)
    with pytest.raises(StoreFull, match="disk is full"):
        await store.sync(ref)
    assert await store.get(ref) == blob(1)


async def test_volatile_blob_counts_towards_the_quota_and_can_be_evicted() -> None:
    store = BlobStore(MemoryDisk(), quota_bytes=1500)
    first = await store.put(blob(1), volatile=True)
    second = await store.put(blob(2), volatile=True)
    assert [store.holds(ref) for ref in (first, second)] == [False, True]
    with pytest.raises(BlobMissing):
        await store.get(first)


async def test_release_deletes_only_blobs_without_other_pins() -> None:
    disk = MemoryDisk()
    store = BlobStore(disk, quota_bytes=1 << 20)
    mine, ours, unpinned = b"mine", b"ours", b"unpinned, stays until space is needed"
    await store.put(mine, owner="snapshot")
    await store.put(ours, owner="snapshot")
    shared = await store.put(ours, owner="merge")
    free = await store.put(unpinned)
    await store.release("snapshot")
    assert [await store.get(ref) for ref in (shared, free)] == [ours, unpinned]
    assert store.statistics().blobs == 2
    assert len(await disk.list("shards")) == 2


async def test_put_with_sync_makes_a_stored_blob_durable_once(autojump_clock: SimClock) -> None:
    disk = SimDisk()
    store = BlobStore(disk, quota_bytes=1000)
    ref = await store.put(b"x" * 100)
    path = f"{FOLDER}/{ref.root.hex()}-100"
    assert disk.is_unsynced(path)
    await store.put(b"x" * 100, sync=True)
    assert not disk.is_unsynced(path)
    operations = disk.operations
    await store.put(b"x" * 100, sync=True)
    assert disk.operations == operations, "it is durable already"


async def test_syncing_a_blob_does_not_evict_it(autojump_clock: SimClock) -> None:
    disk = SimDisk(capacity_bytes=150)
    store = BlobStore(disk, quota_bytes=1000)
    ref = await store.put(b"x" * 100)
    with pytest.raises(StoreFull):
        await store.put(b"x" * 100, sync=True)
    assert await store.get(ref) == b"x" * 100
    assert disk.files_in(FOLDER)
    assert store.statistics().bytes_pinned == 0


class WatchedDisk(MemoryDisk):
    """Records the size of each read, and can be made to fail."""

    def __init__(self) -> None:
        super().__init__()
        self.reads: list[int] = []
        self.failing = 0

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if self.failing:
            raise OSError(self.failing, os.strerror(self.failing), path)
        part = await super().read_part(path, start, size)
        self.reads.append(len(part))
        return part


async def after_a_restart(disk: MemoryDisk, data: bytes, **options: int) -> tuple[BlobStore, BlobRef]:
    """Return a freshly loaded store whose disk contains ``data``."""
    ref = await BlobStore(disk, quota_bytes=1 << 30).put(data)
    store = BlobStore(disk, quota_bytes=1 << 30, **options)
    await store.load()
    return store, ref


async def test_chunk_reads_are_bounded_and_the_blob_is_hashed_once() -> None:
    disk = WatchedDisk()
    data = bytes(range(256)) * (3 * CHUNK_BYTES // 256) + b"the end"
    store, ref = await after_a_restart(disk, data)
    chunks: dict[int, bytes] = {}

    async def ask(index: int) -> None:
        chunks[index] = await store.chunk(ref, index)

    async with trio.open_nursery() as nursery:
        for index in range(4):
            nursery.start_soon(ask, index)
    assert b"".join(chunks[index] for index in range(4)) == data
    assert max(disk.reads) == CHUNK_BYTES
    assert sum(disk.reads) == 2 * len(data)
    assert store.statistics().bytes_in_memory == 0
    with pytest.raises(BlobMissing, match="no chunk 4"):
        await store.chunk(ref, 4)


async def test_chunk_corrupted_after_verification_is_not_served() -> None:
    disk = MemoryDisk()
    store, ref = await after_a_restart(disk, bytes(2 * CHUNK_BYTES))
    assert await store.chunk(ref, 1) == bytes(CHUNK_BYTES)
    disk.flip_bit(next(iter(disk.files)), CHUNK_BYTES)
    assert await store.chunk(ref, 0) == bytes(CHUNK_BYTES)
    with pytest.raises(BlobMissing, match="damaged"):
        await store.chunk(ref, 1)
    assert not store.holds(ref)


async def test_temporarily_unreadable_blob_stays_on_disk() -> None:
    disk = WatchedDisk()
    store, ref = await after_a_restart(disk, blob(1))
    store.pin(ref, "base")
    disk.failing = errno.EMFILE
    with pytest.raises(BlobMissing, match="Too many open files"):
        await store.get(ref)
    assert not store.holds(ref), "callers must fetch it from peers meanwhile"
    disk.failing = 0
    assert await store.get(ref) == blob(1)
    assert store.holds(ref)
    assert store.statistics().damaged == 0


async def test_put_rewrites_an_unreadable_blob() -> None:
    disk = WatchedDisk()
    store, ref = await after_a_restart(disk, blob(1), cache_bytes=0)
    disk.failing = errno.EIO
    with pytest.raises(BlobMissing):
        await store.get(ref)
    disk.files.clear()
    disk.failing = 0
    await store.put(blob(1))
    assert store.holds(ref)
    assert await store.get(ref) == blob(1)


async def test_blob_whose_file_was_deleted_is_missing() -> None:
    disk = MemoryDisk()
    store, ref = await after_a_restart(disk, blob(1))
    disk.files.clear()
    with pytest.raises(BlobMissing, match="gone"):
        await store.get(ref)
    assert not store.holds(ref)
    assert store.statistics().bytes_held == 0


async def test_file_backed_blob_whose_file_was_deleted_is_missing():
    ref, manifest = await manifest_of(b"12345")
    blobs = FileBackedBlobs(MemoryDisk())
    blobs.add(manifest, "model", 0)
    with pytest.raises(BlobMissing, match="model could not be read"):
        await blobs.chunk(ref, 0)
