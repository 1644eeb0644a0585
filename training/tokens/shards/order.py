"""Maps the positions in a reader's stripes to the sequences of shards. No I/O.

The number of sequences in a shard is unknown until it is tokenized. Positions therefore count *slots*: every shard
has the same number of them, and spreads its sequences over them evenly. A stripe is a range of consecutive slots, so
a member needs only the shards of its own stripes.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import random_integers
from gossamer.training.data.sharing import Integers, shuffled_stripe, stripe_sizes


@dataclass(frozen=True)
class ShardOrder:
    digest: bytes
    shards: int
    slots: int
    """Per shard."""

    @cached_property
    def sizes(self) -> Integers:
        return stripe_sizes(self.shards * self.slots)

    @cached_property
    def _starts(self) -> Integers:
        return np.cumsum(self.sizes) - self.sizes

    def locate(self, stripe: int, position: int) -> tuple[int, int, range]:
        """Return the epoch and the shard at a position, and the slots of that shard that the stripe has left."""
        size = int(self.sizes[stripe])
        epoch, offset = divmod(position, size)
        shard, slot = divmod(int(self._starts[stripe]) + offset, self.slots)
        return epoch, shard, range(slot, min(self.slots, slot + size - offset))

    def shuffle(self, epoch: int, shard: int, count: int) -> Integers:
        """Return a shard's ``count`` sequences in reading order. A single shard is dealt as by ``SharedReader``."""
        if self.shards == 1:
            stripes = range(len(self.sizes))
            return np.concatenate([shuffled_stripe(self.digest, self.sizes, each, epoch) for each in stripes])
        return np.argsort(
            random_integers(self.digest, (epoch * self.shards + shard) % 2**64, count), kind="stable"
        )

    def slots_of(self, count: int) -> Integers:
        """Return the slot of each of a shard's ``count`` sequences, in reading order."""
        return np.arange(count) * self.slots // max(1, count)

    def epoch_at(self, positions: Integers) -> int:
        return int((positions // self.sizes).min())

    def is_read(self, positions: Integers, shard: int, slots: Integers) -> NDArray[np.bool_]:
        """Return which of a shard's ``slots`` have been read in the earliest unfinished epoch."""
        slots = shard * self.slots + slots
        stripes = np.searchsorted(self._starts, slots, "right") - 1
        read_up_to = self._starts + positions - self.epoch_at(positions) * self.sizes
        return np.asarray(slots < read_up_to[stripes])
