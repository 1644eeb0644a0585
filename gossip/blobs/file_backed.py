"""Shards that are parts of files which somebody else keeps: neither copied nor counted, and never deleted."""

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
class _Lent:
    outline: Outline
    path: str
    start: int


class LentShards:
    """Those on one disk. Each is checked chunk by chunk when it is read, and missing once its bytes have changed."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._lent: dict[ShardRef, _Lent] = {}

    def __contains__(self, ref: ShardRef) -> bool:
        return ref in self._lent

    def add(self, outline: Outline, path: str, start: int) -> None:
        """The shard of ``outline`` begins at ``start`` of that file."""
        self._lent[ref_of(outline)] = _Lent(outline, path, start)

    def moved(self, path: str, to: str) -> None:
        """A file has another name now."""
        self._lent = {
            ref: replace(lent, path=to) if lent.path == path else lent for ref, lent in self._lent.items()
        }

    def outline(self, ref: ShardRef) -> Outline:
        """The chunk hashes of one."""
        return self._lent[ref].outline

    async def whole(self, ref: ShardRef) -> bytes:
        """Raises ShardMissing."""
        lent = self._lent[ref]
        return b"".join([await self._read(ref, lent, index) for index in range(chunk_count(ref))])

    async def chunk(self, ref: ShardRef, index: int) -> bytes:
        """Raises ShardMissing."""
        return await self._read(ref, self._lent[ref], index)

    async def _read(self, ref: ShardRef, lent: _Lent, index: int) -> bytes:
        try:
            chunk = await self._disk.read_part(
                lent.path, lent.start + index * CHUNK_BYTES, chunk_size(ref, index)
            )
        except OSError as error:
            raise ShardMissing(f"{lent.path} could not be read: {error.strerror}") from error
        if blake3(chunk).digest() != lent.outline.chunks[index]:
            if self._lent.pop(ref, None) is not None:
                log.warning("file changed: a part of it is served no more", file=lent.path, start=lent.start)
            raise ShardMissing(f"{lent.path} was changed")
        return chunk
