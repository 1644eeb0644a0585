"""Keeps a fast program close to the slowest one, so that all follow one schedule and end together. No I/O.

A member that finished early would otherwise adopt the merges of the slower ones, and the model would forget its data.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossamer.loop.errors import log
from gossamer.node.trainer.protocol import MemberStep

LEAD_S, LEAD_STEPS = 1.0, 2
"""A member may be this far ahead."""
PAUSE_STEPS_MAX = 1.5
"""A pause lasts at most this many steps of the slowest member, which then catches up gradually."""
LOG_PAUSED_S = 30.0
WARN_BEHIND_STEPS = 100


class Pacing:
    """Members that would slow this one down by more than ``slowdown_max`` times are not waited for."""

    def __init__(self, slowdown_max: float) -> None:
        self._slowdown_max = slowdown_max
        self._paused_s = 0.0
        self._left_behind: set[str] = set()

    def pause_s(self, step: int, step_s: float, others: Sequence[MemberStep], age_s: float) -> float:
        """Return the pause after ``step``. A step takes ``step_s`` here, and ``others`` were reported ``age_s`` ago."""
        awaited = []
        for other in others if step_s and self._slowdown_max > 1 else ():
            lead = step - other.step - other.steps_per_s * age_s
            if other.steps_per_s * step_s * self._slowdown_max >= 1:
                awaited.append((lead, other.steps_per_s, other.peer))
            elif lead > WARN_BEHIND_STEPS:
                self._warn_left_behind(other.peer)
        if not awaited:
            return 0.0
        lead, speed, peer = max(awaited)
        steps = min(lead - max(LEAD_STEPS, LEAD_S * speed), PAUSE_STEPS_MAX)
        pause_s = max(0.0, min(steps / speed, (self._slowdown_max - 1) * step_s))
        if self._paused_s <= LOG_PAUSED_S < self._paused_s + pause_s:
            log.info(
                "pausing between steps for %s, which is behind, so that the model learns every member's data."
                " If all members have the same data, pass slowdown_max=1 to train at full speed",
                peer,
            )
        self._paused_s += pause_s
        return pause_s

    def _warn_left_behind(self, peer: str) -> None:
        if peer not in self._left_behind:
            self._left_behind.add(peer)
            log.warning(
                "not waiting for %s, which is over %g times slower, so the model will learn little of its data."
                " To wait for it, raise slowdown_max",
                peer,
                self._slowdown_max,
            )
