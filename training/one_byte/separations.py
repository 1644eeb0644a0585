"""Averages the progress that members made while they could not reach each other. It does no I/O.

Probes add up. Two sides of a partition both learn whatever their data has in common, so their sum would overshoot it.
When they meet again, each member therefore retracts enough of its own progress to turn the sum into an average.
"""

import msgspec
from torch import Tensor

PEERS_MAX = 32
"""Limit on the members that are tracked. Each takes a vector in every checkpoint."""


class Meeting(msgspec.Struct, frozen=True):
    """Where this member and another one stood when they were last in touch."""

    their_step: int
    own_step: int
    trained_s: float
    """This member's total training time."""


class Separations:
    def __init__(self) -> None:
        self.meetings: dict[str, Meeting] = {}
        self.progress: dict[str, Tensor] = {}
        """This member's total contribution at each of ``meetings``."""

    def on_batch(self, peer: str, own_step: int, trained_s: float, progress: Tensor, apart_s: float) -> None:
        """Record that probes of ``peer`` have arrived. They prevent a separation, but only a heartbeat ends one."""
        if (last := self.meetings.get(peer)) is not None and trained_s - last.trained_s < apart_s:
            self.meetings[peer], self.progress[peer] = (
                Meeting(last.their_step, own_step, trained_s),
                progress.clone(),
            )

    def on_heartbeat(self, peer: str, now: Meeting, progress: Tensor, apart_s: float) -> Tensor | None:
        """Record a heartbeat, and return what to retract if this member trained for ``apart_s`` without one."""
        last, excess = self.meetings.get(peer), None
        if (
            last is not None
            and now.trained_s - last.trained_s >= apart_s
            and now.their_step > last.their_step
        ):
            # The other counts as one member, or less if it took fewer steps. This side has been averaged already.
            weight = min(1.0, (now.their_step - last.their_step) / max(1, now.own_step - last.own_step))
            here = 1 + sum(now.trained_s - each.trained_s < apart_s for each in self.meetings.values())
            excess = weight / (here + weight) * (progress - self.progress[peer])
        if last is not None or len(self.meetings) < PEERS_MAX:
            self.meetings[peer] = now
            self.progress[peer] = progress.clone() if excess is None else progress - excess
        return excess
