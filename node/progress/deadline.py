"""Spreads the rest of the schedule over the time until an agreed end (``gossamer finish``). No I/O.

Members skip steps of the schedule, so the learning rate completes its decay however many of them train.
"""

import math

from gossamer.common.errors import GossamerError

NEAR_S = 60.0
DECAY_SHARE, DECAY_S_MAX = 0.1, 3600.0
DECAY_STEPS_MIN, DECAY_MERGES_MIN = 20, 4
UNTIMED_DECAY_S = 120.0
"""For a node that has just started, and knows no member's speed yet."""


def short_decay_s(step: float, steps_per_s: float, *, merge_s: float = 0.0, is_paused: bool) -> float:
    """Return the deadline of a plain ``gossamer finish``, in a run that is at ``step`` and merges every ``merge_s``.

    It is a share of the time trained so far, or more if that has too few steps or merges. It never exceeds that time.
    Raises GossamerError if a pause leaves no member to take those steps.
    """
    if not steps_per_s and is_paused:
        raise GossamerError(
            "the run was not finished, because its learning rate cannot decay while no member trains",
            fix=[
                "resume first: gossamer resume    then: gossamer finish",
                "or end it without the decay, which gives a worse model: gossamer finish --now",
            ],
        )
    if not steps_per_s:
        return UNTIMED_DECAY_S if step else 0.0
    trained_s = step / steps_per_s
    wanted_s = max(DECAY_SHARE * trained_s, DECAY_STEPS_MIN / steps_per_s, DECAY_MERGES_MIN * merge_s)
    return min(wanted_s, trained_s, DECAY_S_MAX)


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
