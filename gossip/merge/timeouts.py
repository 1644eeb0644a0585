"""Adaptive timeouts for merges, derived from observed durations and kept within fixed bounds.

Before the first observation, a timeout is its upper bound, or the time that the transfer needs at
``merge_bytes_per_s_min``.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable

from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import MergeAccept, MergeCall, MergePlan
from gossamer.gossip.messages import GossipMessage

SLACK = 4.0
"""A timeout is this multiple of the longest recent observation."""
OBSERVATIONS_MAX = 16
CALL_FLOOR_S = 3.0
"""A straggler is worth waiting a few seconds for, because its progress misses the merge otherwise."""
STEPS_WAITED = 2.0
"""A member can contribute only after its current step ends."""
STEP_S_MAX = 60.0
"""Cap on a member's step time, which is self-reported and may be false."""
TRANSFER_FLOOR_S = 3.0
TRANSFER_S_MAX = 3600.0
"""The longest timeout that a merge message may state."""
LIMITS_MODEL_BYTES = 1 << 30
"""The size of the fp32 weights up to which the timeouts in ``Limits`` apply unchanged."""


def limits_for_model(limits: Limits, weights_bytes: int) -> Limits:
    """Return ``limits`` with merge timeouts that leave a larger model as much time per parameter."""
    scale = max(1.0, weights_bytes / LIMITS_MODEL_BYTES)
    return dataclasses.replace(
        limits,
        merge_call_timeout_s=scale * limits.merge_call_timeout_s,
        merge_transfer_timeout_s=min(scale * limits.merge_transfer_timeout_s, TRANSFER_S_MAX),
    )


class MergeTimeouts:
    """Timeouts of calls and transfers. ``slowest_step_s()`` is the longest step time of any training member, or 0.

    In a run with closing merges, ``usual_bytes`` is the size of an ordinary contribution. Larger ones get more time in
    proportion, so that any link that carries the ordinary merges also carries the closing ones.
    """

    def __init__(
        self,
        limits: Limits,
        slowest_step_s: Callable[[], float] = lambda: 0.0,
        usual_bytes: int | None = None,
    ) -> None:
        self._usual_bytes = usual_bytes
        self._limits = limits
        self._slowest_step_s = slowest_step_s
        self._calls_s: deque[float] = deque(maxlen=OBSERVATIONS_MAX)
        self._transfers_s: deque[float] = deque(maxlen=OBSERVATIONS_MAX)

    def observe(self, request: GossipMessage, duration_s: float) -> None:
        """Observe how long a request took. A member that never proposes learns from the requests it answers."""
        match request:
            case MergeCall():
                self._calls_s.append(duration_s)
            case MergePlan() | MergeAccept():
                self._transfers_s.append(duration_s)

    def reset(self) -> None:
        """Forget the observations after a timeout, since they were too optimistic."""
        self._calls_s.clear()
        self._transfers_s.clear()

    def call_s(self) -> float:
        """Return how long to wait for promises and contributions."""
        return max(_adapt(self._calls_s, CALL_FLOOR_S, self._limits.merge_call_timeout_s), self._steps_s())

    def call_s_max(self) -> float:
        return max(self._limits.merge_call_timeout_s, self._steps_s())

    def _steps_s(self) -> float:
        return STEPS_WAITED * min(STEP_S_MAX, self._slowest_step_s())

    def transfer_s(self, model_bytes: int) -> float:
        """Return how long to wait for the owners' sums, or for acknowledgements, for a model of ``model_bytes``."""
        if self._usual_bytes is not None and model_bytes > self._usual_bytes:
            scaled_s = self.transfer_s(self._usual_bytes) * model_bytes / self._usual_bytes
            return min(self._limits.merge_transfer_timeout_s, scaled_s)
        slowest_s = TRANSFER_FLOOR_S + 2 * model_bytes / self._limits.merge_bytes_per_s_min
        cap_s = min(self._limits.merge_transfer_timeout_s, slowest_s)
        return _adapt(self._transfers_s, TRANSFER_FLOOR_S, cap_s)

    def silence_s(self, model_bytes: int) -> float:
        """Return how long a live proposer may stay silent between its call and its record."""
        return self.call_s() + 2 * self.transfer_s(model_bytes)

    def retry_s(self, failures: int) -> float:
        """Return a proposer's backoff after ``failures`` (at least 1) consecutive failed attempts."""
        pause_s = self._limits.merge_turn_s * 2.0 ** min(failures - 1, 16) / 2
        return min(self._limits.merge_retry_s_max, pause_s)


def _adapt(observed_s: deque[float], floor_s: float, cap_s: float) -> float:
    return min(cap_s, max(floor_s, SLACK * max(observed_s))) if observed_s else cap_s
