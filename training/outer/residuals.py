"""Decides which of a member's error-feedback residuals are in memory, and which in files.

A residual changes whenever its partition is summed here, so one in a file is written at every merge. With two or more
owners, a member sums at most about half of the model. That much stays in memory, and the rest is rarely written.
"""

from collections.abc import Sequence

from gossamer.common.size_policy import SizePolicy
from gossamer.training.outer.partition_sums import ErrorFeedbackResidual

RESIDENT_SHARE = 0.5


def residual_writes(values: int, owners: int) -> float:
    """Return the bytes of residuals that one of ``owners`` members writes for a merge of the whole model."""
    return 2 * values * max(0.0, 1 / owners - RESIDENT_SHARE) if SizePolicy.of(values).spills_buffers else 0.0


class Residuals:
    def __init__(self, sizes: Sequence[int], policy: SizePolicy) -> None:
        self._is_large = policy.spills_buffers
        self._residuals = [ErrorFeedbackResidual(size, is_half=self._is_large) for size in sizes]
        self._by_last_use = list(self._residuals)

    def __getitem__(self, partition: int) -> ErrorFeedbackResidual:
        return self._residuals[partition]

    def update(self) -> None:
        """Add the committed sums, and keep the residuals that were used last in memory. Call from one thread only."""
        self._by_last_use.sort(key=lambda residual: not residual.is_outdated)
        # In reverse, so that memory is freed before more is taken.
        for rank, residual in reversed(list(enumerate(self._by_last_use))):
            residual.move(to_file=self._is_large and rank >= RESIDENT_SHARE * len(self._residuals))
            residual.values()
