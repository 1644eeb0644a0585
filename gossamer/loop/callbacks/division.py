"""Divides the steps of an epoch among the members that have the same data. No I/O.

They all count every step of the schedule, and go through the same batches in the same order. Each trains on its share
of them, which follows its speed, and passes over the rest.
"""

import math
import statistics
from collections.abc import Sequence

from gossamer.node.trainer.protocol import DataHolder

GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""Its multiples spread evenly over any shares, and a small change of the shares moves few steps to another member."""
LAG_STEPS, LAG_S = 50, 60.0
"""The others take over the share of a member that is this far behind, and it skips the steps that it has missed."""
SPEED_RATIO_MAX = 20.0


class Division:
    """``block`` consecutive steps stay with one member."""

    def __init__(self, steps_per_epoch: int, block: int = 1) -> None:
        self._steps_per_epoch = steps_per_epoch
        self._block = block
        self._missed = 0
        self._trained_epoch = -1
        self._decided: tuple[int, bool] = (-1, True)

    def is_own(self, step: int, holders: Sequence[DataHolder]) -> bool:
        """Return whether this member takes ``step``, which counts from 0. It takes at least one in every epoch."""
        epoch, place = divmod(step, self._steps_per_epoch)
        first = step - place % self._block
        if first != self._decided[0]:
            is_last_chance = self._trained_epoch < epoch and place + self._block >= self._steps_per_epoch
            self._decided = first, self._is_in_share(first, holders) or is_last_chance
        if self._decided[1]:
            self._trained_epoch = epoch
        return self._decided[1]

    def _is_in_share(self, step: int, holders: Sequence[DataHolder]) -> bool:
        if len(holders) < 2:
            return True
        lag = max(LAG_STEPS, LAG_S * sum(_speeds(holders)))
        if (front := statistics.median_low(each.step for each in holders if not each.is_own)) > step + lag:
            self._missed = front
        # A member whose program has ended has taken its share of the steps up to its last.
        active = [e for e in holders if e.is_own or e.step > (step if e.is_idle else step - lag)]
        speeds = _speeds(active)
        own = next(index for index, each in enumerate(active) if each.is_own)
        point = step // self._block * GOLDEN_RATIO % 1 * sum(speeds)
        return step >= self._missed and 0 <= point - sum(speeds[:own]) < speeds[own]


def longest_stride(holders: Sequence[DataHolder]) -> float:
    """Return a bound on the steps of the schedule between two steps of one member, or 0 if nothing is divided."""
    speeds = _speeds(holders)
    return 2 * sum(speeds) / min(speeds) if len(holders) > 1 else 0.0


def _speeds(holders: Sequence[DataHolder]) -> list[float]:
    """A member that has yet to measure its speed counts as a usual one."""
    usual = statistics.median_low([each.steps_per_s for each in holders if each.steps_per_s] or [1.0])
    return [min(each.steps_per_s or usual, SPEED_RATIO_MAX * usual) for each in holders]
