"""A member's training sequences as shards."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gossamer.training.tokens.dataset import PackedBatches, PackedSequences
from gossamer.training.tokens.packing import Integers
from gossamer.training.tokens.shards.loader import ShardLoader
from gossamer.training.tokens.shards.remainder import SpanTable

ROWS_MAX = 1 << 32
"""A sequence's number is ``shard * ROWS_MAX + row``. In a remainder, it is the bitwise complement of that."""


class Shard(NamedTuple):
    batches: PackedBatches
    spans: SpanTable

    @classmethod
    def of(cls, batches: PackedBatches) -> Shard:
        return cls(batches, SpanTable.of(*batches.spans()))


@dataclass(kw_only=True, eq=False)
class ShardedSequences:
    """Implements ``Sequences``. The sizes are estimated from the ``first`` shard, unless it is the only one."""

    first: Shard
    shards: int
    slots: int
    """The typical number of sequences in a shard."""
    loader: ShardLoader[Shard]
    content: bytes
    context: int
    files: int
    size: int
    notes: Path | None
    """The folder for the history of data that may change."""
    block_stripes: int = 1
    """How many adjacent stripes are read in a row, because they share their downloads."""
    left_out: Callable[[], str] = str
    """Describes what could not be used in the shards that have been prepared."""
    remainder_of: Callable[[int], PackedBatches] | None = None
    """Returns what is left of a shard in an epoch in which the data changed. The reader sets it."""

    def __len__(self) -> int:
        return self.shards * self.slots

    @property
    def tokens(self) -> int:
        return self.first.batches.tokens * len(self) // len(self.first.batches)

    def digest(self) -> bytes:
        return self.content

    def at(self, number: int) -> PackedSequences:
        """Return a typical batch, for trials."""
        return self.first.batches.at(number)

    def select(self, numbers: Integers) -> PackedSequences:
        groups = groupby(numbers.tolist(), lambda number: number // ROWS_MAX)
        parts = [self._select(shard, np.array(list(group))) for shard, group in groups]
        return PackedSequences(*map(np.concatenate, zip(*parts, strict=True)))

    def _select(self, shard: int, numbers: Integers) -> PackedSequences:
        if shard >= 0:
            return (self.loader.get(shard) if shard else self.first).batches.select(numbers % ROWS_MAX)
        assert self.remainder_of is not None
        return self.remainder_of(~shard).select(~numbers % ROWS_MAX)
