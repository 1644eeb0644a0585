"""Blobs served from ranges of external files, which the store never copies, deletes or counts against its quota."""

from __future__ import annotations

from dataclasses import dataclass, replace

import structlog
from blake3 import blake3

from gossamer.gossip.blobs.manifests import ShardMissing, chunk_count, chunk_size, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import ShardRef

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class _FileRange:
    outline: Outline
    path: str
    start: int


class LentShards:
    """The file-backed blobs on one disk. Each chunk is verified on read, and a blob is dropped if its bytes changed."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._ranges: dict[ShardRef, _FileRange] = {}

    def __contains__(self, ref: ShardRef) -> bool:
        return ref in self._ranges

    def add(self, outline: Outline, path: str, start: int) -> None:
        self._ranges[ref_of(outline)] = _FileRange(outline, path, start)

    def moved(self, path: str, to: str) -> None:
        self._ranges = {
            ref: replace(location, path=to) if location.path == path else location
            for ref, location in self._ranges.items()
        }

    def outline(self, ref: ShardRef) -> Outline:
        return self._ranges[ref].outline

    async def whole(self, ref: ShardRef) -> bytes:
        """Read and verify the whole blob. Raises BlobMissing."""
        location = self._ranges[ref]
        return b"".join([await self._read(ref, location, index) for index in range(chunk_count(ref))])

    async def chunk(self, ref: ShardRef, index: int) -> bytes:
        """Read and verify one chunk. Raises BlobMissing."""
        return await self._read(ref, self._ranges[ref], index)

    async def _read(self, ref: ShardRef, location: _FileRange, index: int) -> bytes:
        try:
            chunk = await self._disk.read_part(
                location.path, location.start + index * CHUNK_BYTES, chunk_size(ref, index)
            )
        except OSError as error:
            raise ShardMissing(f"{location.path} could not be read: {error.strerror}") from error
        if blake3(chunk).digest() != location.outline.chunks[index]:
            if self._ranges.pop(ref, None) is not None:
                log.warning(
                    "file changed: a segment of it is no longer served",
                    file=location.path,
                    start=location.start,
                )
            raise ShardMissing(f"{location.path} was changed")
        return chunk
