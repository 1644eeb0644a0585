"""How long a merge waits: for calls, for the last transfers of a phase, and for a proposer. It does no I/O.

A transfer is not judged against a fixed deadline, but against those of the other members. Slow links therefore make
a merge longer, whereas a single member that is much slower than the majority is left for a later merge.
"""

import dataclasses
import math
import statistics
from collections import deque
from collections.abc import Callable, Collection

from gossamer.common.limits import Limits
from gossamer.p2p.transport import PeerId

ABSENT_PERIODS = 3.0
"""Merge periods without a heartbeat, or without a vote, after which a proposer treats a member as absent."""
ABSENT_PERIODS_CONFIRMED = 2.0
"""The same threshold for acceptors. It is lower because heartbeats reach members at different times."""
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
STRAGGLER_FACTOR, REPEATED_STRAGGLER_FACTOR = 3.0, 0.5
"""Once most transfers are done, the others get this multiple of that time on top."""
STRAGGLER_ROUNDS = 8
"""For this many rounds after it was late, a member gets only the short wait, so that trickling bytes delays little."""
ROUNDS_OBSERVED = 5
TRANSFER_S_MAX = 3600.0
"""The longest timeout that a merge message may state."""
LIMITS_MODEL_BYTES = 1 << 30
"""The size of the fp32 weights up to which the timeouts in ``Limits`` apply unchanged."""
BYTES_PER_S_MIN = 1 << 16
"""The slowest download rate that the timeout of a member that is catching up allows for."""
ASSUMED_UPLINK_BYTES_PER_S = 2.5e6
"""20 Mbit/s, a common home uplink."""


def download_timeout_s(limits: Limits, size: int) -> float:
    """Return a generous timeout: no peer waits for such a download, and the fetcher detects stalled holders."""
    return limits.merge_transfer_timeout_s + size / BYTES_PER_S_MIN


def limits_for_model(limits: Limits, weights_bytes: int) -> Limits:
    """Return ``limits`` with merge timeouts that leave a larger model as much time per parameter."""
    scale = max(1.0, weights_bytes / LIMITS_MODEL_BYTES)
    return dataclasses.replace(
        limits,
        merge_call_timeout_s=scale * limits.merge_call_timeout_s,
        merge_transfer_timeout_s=min(scale * limits.merge_transfer_timeout_s, TRANSFER_S_MAX),
    )


class MergeTimeouts:
    """``slowest_step_s()`` is the longest step time of any training member, or 0."""

    def __init__(self, limits: Limits, slowest_step_s: Callable[[], float] = lambda: 0.0) -> None:
        self._limits = limits
        self._slowest_step_s = slowest_step_s
        self._calls_s: deque[float] = deque(maxlen=OBSERVATIONS_MAX)
        self._rounds_s: deque[float] = deque([0.0], maxlen=ROUNDS_OBSERVED)
        """The durations of recent rounds. The initial 0 keeps a single stalled round from being the median."""
        self._inputs_s = 0.0
        """How long most inputs took in this round. A repeated plan finds them already stored."""
        self._stragglers: dict[PeerId, int] = {}
        """The members that were late, and for how many more rounds that counts."""
        self.is_final = False
        """True if the current round is the run's last. It waits for everyone, because no later merge could."""

    @property
    def transfer_s_max(self) -> float:
        """The bound on a phase whose transfers are still making progress."""
        return self._limits.merge_transfer_timeout_s

    def observe_call(self, duration_s: float) -> None:
        """Observe how long a call took. A member that never proposes learns from the calls that it answers."""
        self._calls_s.append(duration_s)

    def reset_calls(self) -> None:
        """Forget the observed calls after a timeout, since they were too optimistic."""
        self._calls_s.clear()

    def observe_inputs(self, duration_s: float) -> None:
        self._inputs_s = max(self._inputs_s, duration_s)

    def decided(self, duration_s: float | None) -> None:
        """End a round. ``duration_s`` is the time since its first ballot, if this node has seen one."""
        if duration_s is not None:
            self._rounds_s.append(duration_s)
        self._inputs_s, self.is_final = 0.0, False
        self._stragglers = {peer: rounds - 1 for peer, rounds in self._stragglers.items() if rounds > 1}

    def note_straggler(self, peer: PeerId) -> None:
        if len(self._stragglers) < self._limits.members_max:
            self._stragglers.setdefault(peer, STRAGGLER_ROUNDS)

    def is_straggler(self, peer: PeerId) -> bool:
        return peer in self._stragglers

    def call_s(self) -> float:
        """Return how long to wait for promises and contributions."""
        observed_s = max(CALL_FLOOR_S, SLACK * max(self._calls_s, default=math.inf))
        return max(min(observed_s, self._limits.merge_call_timeout_s), self._steps_s())

    def call_s_max(self) -> float:
        return max(self._limits.merge_call_timeout_s, self._steps_s())

    def _steps_s(self) -> float:
        return STEPS_WAITED * min(STEP_S_MAX, self._slowest_step_s())

    def grace_s(self, peers: Collection[PeerId], model_bytes: int, majority_s: float) -> float:
        """Return how much longer to wait for a transfer from any of ``peers``, if most others took ``majority_s``."""
        if self.is_final:
            return math.inf
        majority_s = max(majority_s, self._inputs_s)
        if all(map(self.is_straggler, peers)):
            return max(TRANSFER_FLOOR_S, REPEATED_STRAGGLER_FACTOR * majority_s)
        return max(self.usual_s(model_bytes), STRAGGLER_FACTOR * majority_s)

    def usual_s(self, model_bytes: int) -> float:
        """Return the time for a transfer at the assumed rate, or that of recent rounds if they took longer."""
        assumed_s = TRANSFER_FLOOR_S + 2 * model_bytes / self._limits.merge_bytes_per_s_min
        return max(assumed_s, statistics.median_low(self._rounds_s))

    def silence_s(self, model_bytes: int) -> float:
        """Return how long a live proposer may stay silent between its call and its record."""
        transfer_s = max(self.usual_s(model_bytes), (1 + STRAGGLER_FACTOR) * self._inputs_s)
        return self.call_s() + 2 * min(transfer_s, self.transfer_s_max)

    def retry_s(self, failures: int) -> float:
        """Return a proposer's backoff after ``failures`` (at least 1) consecutive failed attempts."""
        pause_s = self._limits.merge_turn_s * 2.0 ** min(failures - 1, 16) / 2
        return min(self._limits.merge_retry_s_max, pause_s)
