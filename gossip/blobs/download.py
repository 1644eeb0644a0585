"""One shard on its way: which of its chunks are here, which were asked for, and who may be asked for the rest.

Owns the check of everything that arrives. Never talks to anybody: ``fetcher`` and ``parts`` do.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import cached_property

import trio
from blake3 import blake3

from gossamer.common.buffers import Data, buffer_of
from gossamer.gossip.blobs.manifests import chunk_count, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.blobs.partial_downloads import Beginning, BegunChunk, KeptChunks
from gossamer.gossip.messages import ShardRef
from gossamer.p2p.transport import PeerId


class HolderFailed(Exception):
    """This holder is of no more use to this fetch; ``reason`` is what the ledger notes."""

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


class Job:
    """One shard on its way: its bytes so far, the chunks nobody was asked for, the holders not tried yet."""

    def __init__(self, ref: ShardRef, holders: list[PeerId]) -> None:
        self.ref = ref
        self.holders = holders
        self.contested = len(holders) > 1
        self.chunks: list[Data] = [b""] * chunk_count(ref)
        self.hashes: list[bytes] | None = None
        self.unasked = deque(range(len(self.chunks)))
        self.missing = len(self.chunks)
        self.givers: set[PeerId] = set()
        self.failures: list[str] = []
        self.pulls = 0
        """Holders that are pulled from now."""
        self._begun: dict[int, BegunChunk] = {}
        self._handed_back = trio.Event()

    @cached_property
    def memory(self) -> memoryview:
        """Where the whole shard comes to lie."""
        return buffer_of(self.ref.size)

    def place_of(self, index: int, count: int = 1) -> memoryview:
        """Where ``count`` chunks are to be written, by whoever owes them. Each counts once it is accepted."""
        return self.memory[index * CHUNK_BYTES : (index + count) * CHUNK_BYTES]

    def go_on_from(self, beginning: Beginning) -> None:
        """Have what an earlier fetch has left, with the outline that it was checked against."""
        self.hashes, self._begun = beginning.hashes, dict(beginning.begun)
        for index, chunk in enumerate(beginning.chunks):
            if chunk:
                self.chunks[index] = place = self.place_of(index)
                place[:] = chunk
        self.unasked = deque(index for index, chunk in enumerate(self.chunks) if not chunk)
        self.missing = len(self.unasked)

    def leave_to(self, kept: KeptChunks) -> None:
        """Keep what is here for the next fetch, if there is anything that it could use."""
        if self.missing and (self._begun or (self.hashes is not None and self.received)):
            # Copies, so that no more memory is kept than is counted there.
            kept.keep(self.ref, self.hashes, list(map(bytes, self.chunks)), self._begun)

    @property
    def received(self) -> int:
        """Checked bytes that are here."""
        return sum(map(len, self.chunks))

    def hand_back(self, chunks: Sequence[int]) -> None:
        """Chunks that a failed holder still owed are for others to ask."""
        self.unasked.extendleft(reversed(chunks))
        self._handed_back.set()
        self._handed_back = trio.Event()

    async def wait_handed_back(self) -> None:
        """Wait until there is a chunk to ask for again."""
        await self._handed_back.wait()

    def begun(self, index: int, giver: PeerId) -> bytearray:
        """What ``giver`` has sent of a chunk, to be added to; what another peer had begun is let go."""
        begun = self._begun.get(index)
        if begun is None or begun.giver != giver:
            begun = self._begun[index] = BegunChunk(giver, bytearray())
        return begun.data

    def accept_outline(self, outline: Outline) -> None:
        """Believe an outline once it hashes to the root. Raises HolderFailed."""
        if ref_of(outline) != self.ref or len(outline.chunks) != chunk_count(self.ref):
            raise HolderFailed("hash", "an outline that does not match the shard's root")
        self.hashes = outline.chunks

    def accept_chunk(self, index: int, giver: PeerId) -> None:
        """Keep what ``giver`` has sent to the place of a chunk, if it matches its hash. Raises HolderFailed."""
        self._begun.pop(index, None)
        chunk = self.place_of(index)
        digest = blake3(chunk).digest()
        if self.hashes is None:
            # A shard of one chunk needs no outline: its only possible outline follows from the chunk.
            self.accept_outline(Outline(size=self.ref.size, chunks=[digest]))
        elif self.hashes[index] != digest:
            raise HolderFailed("hash", f"chunk {index} does not match its hash")
        self.chunks[index] = chunk
        self.missing -= 1
        self.givers.add(giver)
