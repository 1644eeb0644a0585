"""The state and verification of a blob download, and a cache from which interrupted downloads resume."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import trio
from blake3 import blake3

from gossamer.common.buffers import Data, allocate_buffer
from gossamer.common.limits import Limits
from gossamer.common.size_policy import COPIED_DOWNLOAD_BYTES_MAX
from gossamer.gossip.blobs.manifests import chunk_count, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId


class HolderFailed(Exception):
    """A holder failed and is dropped from this fetch. ``reason`` is the offence recorded in its reputation."""

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


class BlobDownload:
    """A blob being fetched: its verified chunks, the chunks not yet requested, and the holders not yet tried."""

    def __init__(self, ref: BlobRef, holders: list[PeerId]) -> None:
        self.ref = ref
        self.holders = holders
        self.has_multiple_holders = len(holders) > 1
        self.chunks: list[Data] = [b""] * chunk_count(ref)
        self.hashes: list[bytes] | None = None
        self.unrequested = deque(range(len(self.chunks)))
        self.missing = len(self.chunks)
        self.senders: set[PeerId] = set()
        self.failures: list[str] = []
        self.is_slow = False
        """True if chunks are fetched in ranges that suit a very slow link."""
        self.active_holders = 0
        self._partial_chunks: dict[int, PartialChunk] = {}
        self._requeued = trio.Event()
        self._buffer: memoryview | None = None

    @property
    def buffer(self) -> memoryview:
        if self._buffer is None:
            self._buffer = allocate_buffer(self.ref.size)
        return self._buffer

    def chunk_buffer(self, index: int, count: int = 1) -> memoryview:
        """Return the buffer for ``count`` chunks from ``index``. Each is valid only after ``accept_chunk``."""
        return self.buffer[index * CHUNK_BYTES : (index + count) * CHUNK_BYTES]

    def resume_from(self, saved: PartialDownload) -> None:
        """Restore the chunks of an earlier fetch, with the manifest that they were verified against."""
        self.hashes, self._partial_chunks = saved.hashes, dict(saved.partial_chunks)
        self._buffer = saved.buffer
        for index, chunk in enumerate(saved.chunks):
            if chunk:
                self.chunks[index] = buffer = self.chunk_buffer(index)
                if saved.buffer is None:
                    buffer[:] = chunk
        self.unrequested = deque(index for index, chunk in enumerate(self.chunks) if not chunk)
        self.missing = len(self.unrequested)

    def save_to(self, cache: PartialDownloadCache) -> None:
        """Save an unfinished download for the next fetch, if any of it is usable."""
        if not self.missing or not (self._partial_chunks or (self.hashes is not None and self.received)):
            return
        chunks, buffer = self._saved_chunks()
        cache.put(self.ref, self.hashes, chunks, self._partial_chunks, buffer=buffer)

    def _saved_chunks(self) -> tuple[list[Data], memoryview | None]:
        if self.received > COPIED_DOWNLOAD_BYTES_MAX:
            return self.chunks, self.buffer
        # Copy the chunks: views would keep the whole buffer alive.
        return list(map(bytes, self.chunks)), None

    @property
    def received(self) -> int:
        """The verified bytes. On a slow link, where a chunk takes minutes, it includes incomplete chunks."""
        parts = self._partial_chunks.values() if self.is_slow else ()
        return sum(map(len, self.chunks)) + sum(len(part.data) for part in parts)

    def requeue(self, chunks: Sequence[int]) -> None:
        """Requeue the outstanding chunks of a failed holder, so that other holders are asked for them."""
        self.unrequested.extendleft(reversed(chunks))
        self._requeued.set()
        self._requeued = trio.Event()

    async def wait_requeued(self) -> None:
        await self._requeued.wait()

    def partial_chunk(self, index: int, sender: PeerId) -> bytearray:
        """Return the bytes that ``sender`` has sent of a chunk so far. Bytes from another peer are discarded."""
        partial = self._partial_chunks.get(index)
        if partial is None or partial.sender != sender:
            partial = self._partial_chunks[index] = PartialChunk(sender, bytearray())
        return partial.data

    def accept_manifest(self, manifest: Manifest) -> None:
        """Accept a manifest if it hashes to the blob's root. Raises HolderFailed otherwise."""
        if ref_of(manifest) != self.ref or len(manifest.chunks) != chunk_count(self.ref):
            raise HolderFailed("hash", "a manifest that does not match the blob's root")
        self.hashes = manifest.chunks

    def accept_chunk(self, index: int, sender: PeerId) -> None:
        """Accept the chunk that ``sender`` has written to its buffer. Raises HolderFailed if the hash differs."""
        self._partial_chunks.pop(index, None)
        digest = self._digest(index)
        if self.hashes is None:
            # The manifest of a single-chunk blob is computed from the chunk instead of being fetched.
            self.accept_manifest(Manifest(size=self.ref.size, chunks=[digest]))
        elif self.hashes[index] != digest:
            raise HolderFailed("hash", f"chunk {index} does not match its hash")
        self.chunks[index] = self.chunk_buffer(index)
        self.missing -= 1
        self.senders.add(sender)

    def _digest(self, index: int) -> bytes:
        return blake3(self.chunk_buffer(index)).digest()


@dataclass(frozen=True, slots=True)
class PartialChunk:
    """The first bytes of a chunk. They cannot be verified until it is complete, so all must come from one peer."""

    sender: PeerId
    data: bytearray


@dataclass(frozen=True, slots=True)
class PartialDownload:
    hashes: list[bytes] | None  # None until the manifest has arrived.
    chunks: list[Data]  # Verified, or empty if missing.
    partial_chunks: Mapping[int, PartialChunk]
    size: int
    saved_s: float
    buffer: memoryview | None
    """The download's buffer, if the chunks are views of it."""

    @property
    def bytes_held(self) -> int:
        return self.size if self.buffer is None else len(self.buffer)


class PartialDownloadCache:
    """Holds at most ``limits.kept_chunks_bytes_max`` bytes, each download for ``limits.kept_chunks_s``."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._downloads: dict[BlobRef, PartialDownload] = {}  # Oldest first.

    async def run_expiry(self) -> None:
        """Evict expired downloads periodically until cancelled, since there may be no further fetch to do it."""
        while True:
            await trio.sleep(self._limits.kept_chunks_s)
            self._evict()

    def put(
        self,
        ref: BlobRef,
        hashes: list[bytes] | None,
        chunks: list[Data],
        partial_chunks: Mapping[int, PartialChunk],
        *,
        buffer: memoryview | None = None,
    ) -> None:
        size = sum(map(len, chunks)) + sum(len(chunk.data) for chunk in partial_chunks.values())
        download = PartialDownload(hashes, chunks, partial_chunks, size, trio.current_time(), buffer)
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
        total_bytes = sum(download.bytes_held for download in self._downloads.values())
        for ref, download in list(self._downloads.items()):
            if download.saved_s < oldest_s or total_bytes > self._limits.kept_chunks_bytes_max:
                total_bytes -= download.bytes_held
                del self._downloads[ref]
