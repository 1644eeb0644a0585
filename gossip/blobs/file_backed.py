"""Blobs served from ranges of external files, which the store never copies, deletes or counts against its quota."""

from dataclasses import dataclass, replace

import structlog
from blake3 import blake3

from gossamer.gossip.blobs.manifests import BlobMissing, chunk_count, chunk_size, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class _FileRange:
    manifest: Manifest
    path: str
    start: int


class FileBackedBlobs:
    """Each chunk is verified on read. If its bytes have changed, the blob is dropped and BlobMissing is raised."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._ranges: dict[BlobRef, _FileRange] = {}

    def __contains__(self, ref: BlobRef) -> bool:
        return ref in self._ranges

    def add(self, manifest: Manifest, path: str, start: int) -> None:
        self._ranges[ref_of(manifest)] = _FileRange(manifest, path, start)

    def forget_files(self, prefix: str) -> None:
        self._ranges = {ref: each for ref, each in self._ranges.items() if not each.path.startswith(prefix)}

    def rename_file(self, path: str, to: str) -> None:
        self._ranges = {
            ref: replace(location, path=to) if location.path == path else location
            for ref, location in self._ranges.items()
        }

    def manifest(self, ref: BlobRef) -> Manifest:
        return self._ranges[ref].manifest

    async def read(self, ref: BlobRef) -> bytes:
        location = self._ranges[ref]
        return b"".join([await self._read(ref, location, index) for index in range(chunk_count(ref))])

    async def chunk(self, ref: BlobRef, index: int) -> bytes:
        return await self._read(ref, self._ranges[ref], index)

    async def _read(self, ref: BlobRef, location: _FileRange, index: int) -> bytes:
        try:
            chunk = await self._disk.read_part(
                location.path, location.start + index * CHUNK_BYTES, chunk_size(ref, index)
            )
        except OSError as error:
            raise BlobMissing(f"{location.path} could not be read: {error.strerror}") from error
        if blake3(chunk).digest() != location.manifest.chunks[index]:
            if self._ranges.pop(ref, None) is not None:
                log.warning("file changed, segment dropped", file=location.path, start=location.start)
            raise BlobMissing(f"{location.path} was changed")
        return chunk
