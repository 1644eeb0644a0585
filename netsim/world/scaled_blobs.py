"""Blobs that cost a large model's bytes, although they hold only a small learner's values.

A scaled blob is its *content* followed by zeros. Addresses, quotas and transfers cover all of its bytes, but memory and
files hold only the content, which is also all that the merge arithmetic sees.
"""

from collections.abc import Buffer
from functools import lru_cache
from typing import cast

from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.common.size_policy import Scale
from gossamer.gossip.blobs.download import BlobDownload
from gossamer.gossip.blobs.manifests import Blob, BlobSource, ManifestBuilder, chunk_size, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId

HASHES_CACHED = 512
"""All members hash the same blobs and chunks. This covers those of a merge among 30 members."""

_ZEROS = bytes(CHUNK_BYTES)


@lru_cache(maxsize=HASHES_CACHED)
def _padded_digest(content: bytes, size: int) -> bytes:
    return blake3(content).update(memoryview(_ZEROS)[len(content) : size]).digest()


@lru_cache(maxsize=HASHES_CACHED)
def _address(content: bytes, size: int) -> tuple[Manifest, BlobRef]:
    hashes = [
        _padded_digest(content[start : start + CHUNK_BYTES], min(CHUNK_BYTES, size - start))
        for start in range(0, size, CHUNK_BYTES)
    ]
    manifest = Manifest(size=size, chunks=hashes)
    return manifest, ref_of(manifest)


def scaled_blob(content: Data, scale: Scale) -> Blob:
    return Blob(content, *_address(bytes(content), scale.up(len(content))))


class _ScaledBuilder(ManifestBuilder):
    def __init__(self, size: int, scale: Scale) -> None:
        self._content = memoryview(bytearray(size))
        self._scale = scale

    def add(self, start: int, data: memoryview) -> None:
        self._content[start : start + len(data)] = data

    def blob(self, source: BlobSource) -> Blob:
        hashed = scaled_blob(self._content, self._scale)
        return Blob(source, hashed.manifest, hashed.ref)


class ScaledStore(BlobStore):
    """Adds the zeros whenever a blob is hashed or a chunk is read."""

    def __init__(self, disk: Disk, scale: Scale, *, quota_bytes: int) -> None:
        super().__init__(disk, quota_bytes=quota_bytes)
        self._scale = scale

    def blob_of(self, data: Data) -> Blob:
        return scaled_blob(data, self._scale)

    def blob_builder(self, size: int) -> ManifestBuilder:
        return _ScaledBuilder(size, self._scale)

    async def put(
        self, data: Data | Blob, *, owner: str | None = None, sync: bool = False, volatile: bool = False
    ) -> BlobRef:
        if isinstance(data, Blob) and not callable(data.source):
            # A pushed blob arrives with its zeros.
            data = Blob(data.source[: self._scale.down(data.ref.size)], data.manifest, data.ref)
        return await super().put(data, owner=owner, sync=sync, volatile=volatile)

    async def chunk(self, ref: BlobRef, index: int) -> Data:
        content = await super().chunk(ref, index)
        size = chunk_size(ref, index)
        return bytes(content).ljust(size, b"\0") if content else _ZEROS[:size]

    async def _manifest_of(self, data: Data) -> tuple[BlobRef, Manifest]:
        blob = self.blob_of(data)
        return blob.ref, blob.manifest

    def _digest(self, ref: BlobRef, index: int, stored: bytes) -> bytes:
        return _padded_digest(stored, chunk_size(ref, index))


def store_on(disk: Disk, scale: Scale, quota_bytes: int) -> BlobStore:
    return (
        ScaledStore(disk, scale, quota_bytes=quota_bytes)
        if scale.enlarges
        else BlobStore(disk, quota_bytes=quota_bytes)
    )


class _Padded:
    """A writable buffer of ``size`` bytes, of which only the first, its ``content``, are kept."""

    def __init__(self, content: memoryview, size: int) -> None:
        self._content = content
        self._size = size

    def __len__(self) -> int:
        return self._size

    def __buffer__(self, flags: int) -> memoryview:
        return memoryview(self._content)

    def __getitem__(self, part: slice) -> _Padded:
        return _Padded(self._content[part], len(range(self._size)[part]))

    def __setitem__(self, part: slice, data: Buffer) -> None:
        if kept := self._content[part]:
            kept[:] = memoryview(data)[: len(kept)]


class ScaledDownload(BlobDownload):
    """Receives every byte, but keeps and verifies only the content."""

    def __init__(self, scale: Scale, ref: BlobRef, holders: list[PeerId]) -> None:
        super().__init__(ref, holders)
        self._content = memoryview(bytearray(scale.down(ref.size)))

    @property
    def buffer(self) -> memoryview:
        return self._content

    def chunk_buffer(self, index: int, count: int = 1) -> memoryview:
        assert count == 1, "simulated frames are too small for a server to coalesce chunks"
        return cast(memoryview, _Padded(self._content_of(index), chunk_size(self.ref, index)))

    def _content_of(self, index: int) -> memoryview:
        return self._content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]

    def _digest(self, index: int) -> bytes:
        return _padded_digest(bytes(self._content_of(index)), chunk_size(self.ref, index))

    def _saved_chunks(self) -> tuple[list[Data], memoryview | None]:
        return self.chunks, None
