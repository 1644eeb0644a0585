"""A bounded in-memory cache of interrupted downloads, from which the next fetch of the same blob resumes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import trio

from gossamer.common.limits import Limits
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId


@dataclass(frozen=True, slots=True)
class PartialChunk:
    """The first bytes of a chunk. They cannot be verified until it is complete, so all must come from one peer."""

    sender: PeerId
    data: bytearray


@dataclass(frozen=True, slots=True)
class PartialDownload:
    """The part of a blob that an interrupted fetch had received."""

    hashes: list[bytes] | None
    """The hashes of all chunks, or None if the manifest has not arrived."""
    chunks: list[bytes]
    """The verified chunks. Missing chunks are empty."""
    partial_chunks: Mapping[int, PartialChunk]
    """By chunk index."""
    size: int
    saved_s: float


class PartialDownloadCache:
    """Holds at most ``limits.kept_chunks_bytes_max`` bytes, each download for ``limits.kept_chunks_s``."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._downloads: dict[BlobRef, PartialDownload] = {}
        """Oldest first."""

    async def run_expiry(self) -> None:
        """Evict expired downloads periodically until cancelled, since there may be no further fetch to do it."""
        while True:
            await trio.sleep(self._limits.kept_chunks_s)
            self._evict()

    def put(
        self,
        ref: BlobRef,
        hashes: list[bytes] | None,
        chunks: list[bytes],
        partial_chunks: Mapping[int, PartialChunk],
    ) -> None:
        """Cache a partial download, evicting the oldest ones if necessary."""
        size = sum(map(len, chunks)) + sum(len(chunk.data) for chunk in partial_chunks.values())
        download = PartialDownload(hashes, chunks, partial_chunks, size, trio.current_time())
        self._downloads.pop(ref, None)
        self._downloads[ref] = download
        self._evict()

    def take(self, ref: BlobRef) -> PartialDownload | None:
        self._evict()
        return self._downloads.pop(ref, None)

    def size_of(self, ref: BlobRef) -> int:
        return self._downloads[ref].size if ref in self._downloads else 0

    def _evict(self) -> None:
        oldest_s = trio.current_time() - self._limits.kept_chunks_s
        total_bytes = sum(download.size for download in self._downloads.values())
        for ref, download in list(self._downloads.items()):
            if download.saved_s < oldest_s or total_bytes > self._limits.kept_chunks_bytes_max:
                total_bytes -= download.size
                del self._downloads[ref]
