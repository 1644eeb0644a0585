"""Scales the inner learning rate with the swarm. It does no I/O.

N contributors multiply the effective batch by N, which allows sqrt(N) times the learning rate. But between merges
each member trains alone on its own small batches, so the gain fades as the interval grows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

FULL_GAIN_STEPS = 16
"""Up to this many steps between merges, the rate is scaled in full."""
CONTRIBUTORS_MAX = 8
"""More contributors do not raise the rate further, because a single member's steps would become unstable."""


def effective_contributors(weights: Sequence[int]) -> float:
    """Return the number of equally weighted contributions that would cancel as much noise (Kish's formula)."""
    return sum(weights) ** 2 / sum(weight**2 for weight in weights)


class RateScaling:
    """Tracks one member's merges. Steps are that member's own."""

    def __init__(self) -> None:
        self._gain = 1.0
        self._merged_step: int | None = None
        self._interval = 0

    def merged(self, weights: Sequence[int], step: int) -> None:
        """Record that a merge with these averaging ``weights`` was adopted at ``step``."""
        self._gain = math.sqrt(min(effective_contributors(weights), CONTRIBUTORS_MAX))
        self._interval = 0 if self._merged_step is None else step - self._merged_step
        self._merged_step = step

    def factor(self, step: int) -> float:
        """Return the factor on the learning rate. It returns to 1 if merges stop."""
        interval = max(self._interval, step - (self._merged_step or 0), FULL_GAIN_STEPS)
        return 1.0 + (self._gain - 1.0) * FULL_GAIN_STEPS / interval
