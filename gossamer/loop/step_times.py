"""Measures a program's speed, also if it takes its steps in bursts, as PPO does between rollouts. No I/O."""

import statistics
from collections import deque
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

RECENT_STEPS, KEPT_STEPS = 5, 1 << 14
REVIEW_S = 0.5
REST_FACTOR, REST_SHARE = 5.0, 1 / 3
"""A program works in bursts if gaps of this many usual steps take this share of its time."""
RESTS_MIN, RESTS_USED = 3, 9
"""Fewer rests may be compilation or a person at a notebook."""


class Bursts(NamedTuple):
    rest_s: float
    steps: float
    """The steps between two rests."""
    step_s: float
    """The mean duration of a step, including the rests."""


class StepTimes:
    def __init__(self) -> None:
        self.count = 0
        self.bursts: Bursts | None = None
        self._recent_s: deque[float] = deque(maxlen=RECENT_STEPS)
        self._kept_s = np.zeros(KEPT_STEPS)
        self._unreviewed_s = 0.0

    def add(self, seconds: float) -> None:
        """Record the time since the previous step, without Gossamer's own pauses."""
        self._recent_s.append(seconds)
        self._kept_s[self.count % KEPT_STEPS] = seconds
        self.count += 1
        self._unreviewed_s += seconds
        if self._unreviewed_s >= REVIEW_S and self.count >= RECENT_STEPS:
            self._unreviewed_s = 0.0
            in_order = np.roll(self._kept_s[: self.count], -self.count)
            self.bursts = _find_bursts(in_order, statistics.median_low(self._recent_s))

    @property
    def step_s(self) -> float:
        """The duration of a step. It ignores compilation and occasional pauses, as for validation."""
        return self.bursts.step_s if self.bursts else statistics.median_low(self._recent_s or [0.0])

    @property
    def has_rested(self) -> bool:
        """True if the latest step was the first of a burst."""
        return self.bursts is not None and self._recent_s[-1] >= self.bursts.rest_s / 2


def _find_bursts(durations_s: NDArray[np.float64], recent_s: float) -> Bursts | None:
    longest = np.sort(durations_s)[::-1]
    longest = np.minimum(longest, longest[RESTS_MIN - 1])
    rest_s = float(longest[np.searchsorted(np.cumsum(longest), REST_SHARE * longest.sum())])
    if rest_s <= REST_FACTOR * max(recent_s, longest[len(longest) // 2]):
        return None
    rests = np.flatnonzero(durations_s >= rest_s / 2)[-RESTS_USED:]
    steps = float(np.diff(rests).mean())
    if len(durations_s) - rests[-1] > 2 * steps:
        return None
    cycles_s = np.minimum(durations_s[rests[0] + 1 : rests[-1] + 1], 2 * rest_s)
    return Bursts(rest_s, steps, float(cycles_s.mean()))
