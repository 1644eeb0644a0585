"""The shards that a store has in memory: copies of those on disk that were used last, and some that are nowhere
else."""

from __future__ import annotations

from collections import OrderedDict

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import Source, data_of
from gossamer.gossip.messages import ShardRef

VOLATILE_SHARE = 0.5
"""Of the memory for shards, what those may take that are nowhere else; beyond it they go to disk too. More only where
whoever puts them says so."""

COPY_SHARE = 1 / 4
"""Of the memory for shards, what a copy of one that is on disk may take. Larger ones are asked for chunk by chunk, and
the system has their files in its own memory while there is room."""


class ShardMemory:
    """At most ``bytes_max`` of shards."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.volatile_bytes_max = int(bytes_max * VOLATILE_SHARE)
        self._copies: OrderedDict[ShardRef, Data] = OrderedDict()
        """Of shards that are on disk, the latest used last."""
        self._taken: dict[ShardRef, Source] = {}
        """Shards that are not on disk."""
        self._bytes_copied = 0
        self.bytes_taken = 0
        """Of shards that are not on disk."""

    @property
    def bytes_held(self) -> int:
        """In all."""
        return self._bytes_copied + self.bytes_taken

    def take(self, ref: ShardRef, data: Source) -> bool:
        """Hold a shard that is not on disk, if there is room for it."""
        if self.bytes_taken + ref.size > self.volatile_bytes_max:
            return False
        self._taken[ref] = data
        self.bytes_taken += ref.size
        return True

    def is_only_place_of(self, ref: ShardRef) -> bool:
        """Whether a shard is held here and not on disk."""
        return ref in self._taken

    def leave_to_disk(self, ref: ShardRef) -> bool:
        """Whether a shard was held here alone, which it is no more."""
        if self._taken.pop(ref, None) is None:
            return False
        self.bytes_taken -= ref.size
        return True

    def keep_copy(self, ref: ShardRef, data: Data) -> None:
        """Keep a shard that is on disk at hand, if it isn't too large; what was used longest ago makes room."""
        if ref not in self._copies and ref not in self._taken and ref.size <= self._bytes_max * COPY_SHARE:
            self._copies[ref] = data
            self._bytes_copied += ref.size
        room = max(self._bytes_max - self.bytes_taken, self._bytes_max * COPY_SHARE)
        while self._bytes_copied > room:
            oldest, _ = self._copies.popitem(last=False)
            self._bytes_copied -= oldest.size

    def get(self, ref: ShardRef) -> Data | None:
        """A shard, to be used."""
        if ref in self._copies:
            self._copies.move_to_end(ref)
        return self.at_hand(ref)

    def at_hand(self, ref: ShardRef) -> Data | None:
        """The same, but looking does not count as use."""
        return data_of(self._taken[ref]) if ref in self._taken else self._copies.get(ref)

    def drop(self, ref: ShardRef) -> bool:
        """Forget a shard. Returns whether it was held here alone."""
        if self._copies.pop(ref, None) is not None:
            self._bytes_copied -= ref.size
        return self.leave_to_disk(ref)
