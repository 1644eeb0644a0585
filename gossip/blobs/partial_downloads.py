"""What fetches that failed leave to the next one of the same shard: the chunks that had arrived and were checked, and
the beginnings of others.

Owns how much of that is kept in memory, and for how long. Never checks a chunk.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import trio

from gossamer.common.limits import Limits
from gossamer.gossip.messages import ShardRef
from gossamer.p2p.transport import PeerId


@dataclass(frozen=True, slots=True)
class BegunChunk:
    """The first bytes of a chunk, which nobody can check before the rest is here: all are from one peer."""

    giver: PeerId
    data: bytearray


@dataclass(frozen=True, slots=True)
class Beginning:
    """A part of a shard."""

    hashes: list[bytes] | None
    """Of all its chunks; None where it is not known yet."""
    chunks: list[bytes]
    """Empty where one is missing."""
    begun: Mapping[int, BegunChunk]
    """By the chunk's number."""
    size: int
    kept_s: float


class KeptChunks:
    """At most ``limits.kept_chunks_bytes_max``, each for ``limits.kept_chunks_s``."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._kept: dict[ShardRef, Beginning] = {}
        """In the order they were kept."""

    async def watch(self) -> None:
        """Drop what has been here for too long, until cancelled: there may be no next fetch to do it."""
        while True:
            await trio.sleep(self._limits.kept_chunks_s)
            self._drop_old()

    def keep(
        self,
        ref: ShardRef,
        hashes: list[bytes] | None,
        chunks: list[bytes],
        begun: Mapping[int, BegunChunk],
    ) -> None:
        """Keep what there is of a shard; what was kept longest makes room."""
        size = sum(map(len, chunks)) + sum(len(chunk.data) for chunk in begun.values())
        beginning = Beginning(hashes, chunks, begun, size, trio.current_time())
        self._kept.pop(ref, None)
        self._kept[ref] = beginning
        self._drop_old()

    def take(self, ref: ShardRef) -> Beginning | None:
        """What was kept of a shard; it is the caller's now."""
        self._drop_old()
        return self._kept.pop(ref, None)

    def size_of(self, ref: ShardRef) -> int:
        """Bytes that are kept of a shard."""
        return self._kept[ref].size if ref in self._kept else 0

    def _drop_old(self) -> None:
        oldest_s = trio.current_time() - self._limits.kept_chunks_s
        held = sum(beginning.size for beginning in self._kept.values())
        for ref, beginning in list(self._kept.items()):
            if beginning.kept_s < oldest_s or held > self._limits.kept_chunks_bytes_max:
                held -= beginning.size
                del self._kept[ref]
