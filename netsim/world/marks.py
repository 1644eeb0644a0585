"""Marks are weights that each record one step, so that any model shows which steps it contains.

These weights start at zero, and no gradient moves them. Averaging shrinks a mark, but only lost work erases it.
A step sets its mark in every partition. Partitions that are too small for all marks share them within their shard.
"""

import itertools
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.kernels import BLOCK
from gossamer.training.outer.partitions import Partitions

MARK = 2.0**-16
"""Too small to affect the loss or the defenses."""
VISIBLE_SHARE = 1e-5
"""A smaller part of a mark is a rounding error."""
UNUSED = -1
MARKED_SHARE = 2 / 3
"""The rest of each partition is trained, because the defenses need real pseudo-gradients."""

Steps = NDArray[np.bool_]
"""A set of steps, as a mask over the marks."""
Places = NDArray[np.bool_]
"""A mask over the positions of all marks."""


class MarkRegistry:
    """Assigns the marks of one world. Machines share no block of a codec, so compression preserves their marks."""

    def __init__(self, count: int, partitions: Partitions, *, sends_signs: bool) -> None:
        """Raises GossamerError if a shard has no room for ``count`` marks."""
        self._sends_signs = sends_signs
        count = -(-count // BLOCK) * BLOCK
        by_shard = [_positions_in(partitions, shard, count) for shard in partitions.shards]
        self.positions = np.concatenate(by_shard)
        """The indices of the weights that hold marks."""
        self.marks = np.concatenate([np.arange(len(each)) % count for each in by_shard])
        """The mark at each of those."""
        self.by_partition = [
            self.marks[(start <= self.positions) & (self.positions < stop)]
            for start, stop in itertools.pairwise(partitions.bounds)
        ]
        """The marks that each partition begins with."""
        self.authors = np.full(count, UNUSED)
        """The machine that has set each mark."""
        self._blocks = iter(range(0, count - BLOCK + 1, BLOCK))
        self._next: dict[int, int] = {}
        self._whole = self

    def assign(self, machine: int) -> int:
        """Return the index of an unused mark. Raises GossamerError if there is none."""
        index = self._next.get(machine, 0)
        if index % BLOCK == 0 and (index := next(self._blocks, UNUSED)) == UNUSED:
            raise GossamerError(
                f"the machines have used all {len(self.authors):,} marks",
                why="every step needs one",
                fix="raise learner.marks and learner.dimension",
            )
        self.authors[index] = self._whole.authors[index] = machine
        self._next[machine] = index + 1
        return index

    def taken_by(self, *machines: int) -> Steps:
        return np.isin(self.authors, machines)

    def found_in(self, weights: Tensor | None) -> Steps:
        """Return the steps whose marks are in all of their places."""
        if weights is None:
            return self.taken_by()
        return ~self.steps_at(~self.visible_in(weights))

    def visible_in(self, weights: Tensor) -> Places:
        """Signs give all values of a block one magnitude, so correcting a small error can turn a mark negative."""
        marks = weights.numpy()[self.positions]
        visible: Places = (np.abs(marks) if self._sends_signs else marks) > VISIBLE_SHARE * MARK
        return visible

    def count_missing(self, steps: Steps, weights: Tensor | None) -> float:
        """Count the ``steps`` that ``weights`` lack. One that is missing in some of its places counts in part."""
        if weights is None:
            return float(steps.sum())
        shares = np.bincount(self.marks, ~self.visible_in(weights)) / np.bincount(self.marks)
        return float(shares[steps].sum())

    def steps_at(self, places: Places) -> Steps:
        steps = np.zeros(len(self.authors), bool)
        steps[self.marks[places]] = True
        return steps


def _positions_in(partitions: Partitions, shard: Sequence[int], count: int) -> NDArray[np.int64]:
    positions: list[int] = []
    for partition in shard:
        room = round(MARKED_SHARE * partitions.size(partition)) // BLOCK * BLOCK
        start = partitions.bounds[partition]
        positions += range(start, start + min(room, count))
    if len(positions) < count:
        raise GossamerError(
            f"a shard of the learner has room for only {len(positions):,} of {count:,} marks",
            why=f"marks take whole blocks of {BLOCK} values, and at most two thirds of each partition",
            fix="raise learner.dimension",
        )
    return np.array(positions)
