"""How long a merge waits: deadlines that follow what has been observed, between named bounds.

Owns the arithmetic of deadlines; time is passed in, waiting is done by ``gossip.merge.merger``. Before anything has
been observed a wait is the bound itself, or what the bytes to be moved need at ``merge_bytes_per_s_min``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import MergeAccept, MergeCall, MergePlan
from gossamer.gossip.messages import Message

SLACK = 4.0
"""A wait is this many times the longest of the last observations."""
OBSERVATIONS_KEPT = 16
CALL_FLOOR_S = 3.0
"""Patience with a slow member is worth seconds: who is left out of a merge loses the steps since its last."""
STEPS_WAITED = 2.0
"""A member contributes once the step that it takes is over."""
STEP_S_MAX = 60.0
"""What is believed at most of a member's step: it may say of its speed what it likes."""
TRANSFER_FLOOR_S = 3.0


class MergePace:
    """Observed durations of calls and transfers, and the deadlines that follow from them.

    ``slowest_step_s()``: what a step takes the slowest of the members; 0 where nobody learns.
    """

    def __init__(self, limits: Limits, slowest_step_s: Callable[[], float] = lambda: 0.0) -> None:
        self._limits = limits
        self._slowest_step_s = slowest_step_s
        self._calls_s: deque[float] = deque(maxlen=OBSERVATIONS_KEPT)
        self._transfers_s: deque[float] = deque(maxlen=OBSERVATIONS_KEPT)

    def answered(self, request: Message, duration_s: float) -> None:
        """Learn how long such requests take; a member that never proposed knows it from its own answers."""
        match request:
            case MergeCall():
                self.called(duration_s)
            case MergePlan() | MergeAccept():
                self.transferred(duration_s)

    def called(self, duration_s: float) -> None:
        """A call was answered after ``duration_s``, here or elsewhere."""
        self._calls_s.append(duration_s)

    def transferred(self, duration_s: float) -> None:
        """A transfer (an owner's sums, a member's results) was done after ``duration_s``, here or elsewhere."""
        self._transfers_s.append(duration_s)

    def missed(self) -> None:
        """A wait ended without what was waited for: the observations were too good to be true."""
        self._calls_s.clear()
        self._transfers_s.clear()

    def call_s(self) -> float:
        """How long to wait for promises and contributions."""
        cap_s = self._limits.merge_call_timeout_s
        seen_s = min(cap_s, max(CALL_FLOOR_S, SLACK * max(self._calls_s))) if self._calls_s else cap_s
        return max(seen_s, self._steps_s())

    def call_s_max(self) -> float:
        """The longest that anybody may take for them."""
        return max(self._limits.merge_call_timeout_s, self._steps_s())

    def _steps_s(self) -> float:
        return STEPS_WAITED * min(STEP_S_MAX, self._slowest_step_s())

    def transfer_s(self, model_bytes: int) -> float:
        """How long to wait for the owners' sums, or for acknowledgements, of a model of ``model_bytes``."""
        cap_s = min(
            self._limits.merge_transfer_timeout_s,
            TRANSFER_FLOOR_S + 2 * model_bytes / self._limits.merge_bytes_per_s_min,
        )
        return (
            min(cap_s, max(TRANSFER_FLOOR_S, SLACK * max(self._transfers_s))) if self._transfers_s else cap_s
        )

    def patience_s(self, model_bytes: int) -> float:
        """How long a proposer that is alive may stay silent between its call and its record."""
        return self.call_s() + 2 * self.transfer_s(model_bytes)

    def retry_s(self, failures: int) -> float:
        """The pause of a proposer after ``failures`` attempts in a row, at least 1, that came to nothing."""
        pause_s = self._limits.merge_turn_s * 2.0 ** min(failures - 1, 16) / 2
        return min(self._limits.merge_retry_s_max, pause_s)
