"""Spreads the rest of the schedule over the time until an agreed end (``gossamer finish --in``). No I/O.

Members skip steps of the schedule, so the learning rate completes its decay however many of them train.
"""

from __future__ import annotations

import math

NEAR_S = 60.0


class Deadline:
    def __init__(self, steps_total: int) -> None:
        self._total = steps_total
        self._updated_s: float | None = None
        self.at_s = math.inf
        """The agreed end, on the event loop's clock."""
        self.step = 0.0
        """The step that the schedule must have reached by now; 0 without a deadline."""
        self.steps_per_s = 0.0

    def update(self, reached_step: float, now_s: float) -> None:
        if self.at_s == math.inf:
            self.restart()
            return
        elapsed_s = 0.0 if self._updated_s is None else now_s - self._updated_s
        self.step = min(self._total - 1, max(self.step + self.steps_per_s * elapsed_s, reached_step))
        self.steps_per_s = (self._total - 1 - self.step) / max(1.0, self.at_s - now_s)
        self._updated_s = now_s

    def limit(self, step: float, now_s: float) -> float:
        """Leave the end to the vote, so that the run does not count as having done its planned work."""
        return min(step, self._total - 1) if now_s > self.at_s - NEAR_S else step

    def restart(self) -> None:
        self.step, self.steps_per_s, self._updated_s = 0.0, 0.0, None
