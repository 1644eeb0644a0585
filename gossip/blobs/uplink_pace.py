"""Chooses the upload rate that keeps the router's queue short, so that calls and games on the same line still work.

As in RFC 6817, the queueing delay is a one-way delay minus the lowest recent one, so the two clocks need not agree and
the return path does not count. The rate follows a proportional-integral rule on that delay. This module does no I/O.
"""

import math
from collections import deque

TARGET_S = 0.015
"""The queueing delay that uploads may cause. RFC 6817 allows 100 ms, which a game notices."""
FIRST_QUEUE_S = 0.05
"""A shorter queue does not start the limit, so that a fast line with some jitter stays unlimited."""
MEMORY_S = 300.0
"""How long the lowest delay and the highest rate count. A queue that others keep full for longer becomes the norm."""
MEMORY_SLOTS = 10
FILTERED_SAMPLES = 3
"""The lowest of this many delays counts, because a busy peer may answer any one probe late."""
FILTER_S = 0.25
"""Older delays say little, and the next answer may be late because the queue has grown."""
PROPORTIONAL_GAIN, INTEGRAL_GAIN = 2.0, 2.0
"""The logarithm of the rate falls by these multiples of the delay, and of its excess over the target in each second."""
EXCESS_S_MAX = 0.1
"""A longer queue takes time to drain, and must not lower the rate for good meanwhile."""
UPDATE_S_MAX = 0.25
ACCELERATION = 0.1
"""Without a queue, the rate grows faster by this much in each second. It doubles within four, and overshoots little."""
GROWTH_MAX = 0.7
SHARE_MIN = 0.25
"""The node keeps this share of its highest recent rate, so that another program's upload cannot starve a merge."""
BYTES_PER_S_MIN = 32e3
SENT_WINDOW_S = 1.0


class RecentMinimum:
    """The lowest value of about the last ``MEMORY_S``."""

    def __init__(self) -> None:
        self._slots: dict[int, float] = {}

    def add(self, value: float, now_s: float) -> float:
        """Add ``value``, and return the minimum."""
        slot = int(now_s * MEMORY_SLOTS // MEMORY_S)
        self._slots = {at: low for at, low in self._slots.items() if at > slot - MEMORY_SLOTS}
        self._slots[slot] = min(value, self._slots.get(slot, value))
        return min(self._slots.values())


class PathDelay:
    """Estimates the queueing delay on the way to one peer."""

    def __init__(self) -> None:
        self._one_way = RecentMinimum()
        self._round_trip = RecentMinimum()
        self._samples: deque[tuple[float, float]] = deque(maxlen=FILTERED_SAMPLES)

    def add(self, *, sent_s: float, received_s: float, now_s: float) -> None:
        """Add a probe that the peer has ``received_s`` on its own clock, and whose answer has just arrived."""
        one_way = received_s - sent_s
        round_trip = now_s - sent_s
        # A clock may drift or jump, but the way there cannot have gained more than the round trip.
        queued_s = min(
            one_way - self._one_way.add(one_way, now_s),
            round_trip - self._round_trip.add(round_trip, now_s),
        )
        self._samples.append((now_s, queued_s))

    def queued_s(self, now_s: float) -> float | None:
        """Return the estimate, or None without a recent probe."""
        return min((delay for at_s, delay in self._samples if at_s > now_s - FILTER_S), default=None)


class UplinkPace:
    """The rate that all of a node's uploads share. It is unlimited until a queue has been seen."""

    def __init__(self) -> None:
        self.bytes_per_s = math.inf
        self._sent: deque[tuple[float, int]] = deque()
        self._sent_bytes = 0
        self._best = RecentMinimum()
        """The negated rates that the line has carried without a long queue."""
        self._steady = math.inf
        """The rate without its proportional part."""
        self._updated_s = -math.inf
        self._calm_s = 0.0
        """For how long the rate has held uploads back since the last queue."""

    def sent(self, size: int, now_s: float) -> None:
        self._sent.append((now_s, size))
        self._sent_bytes += size
        self.sent_bytes_per_s(now_s)

    def sent_bytes_per_s(self, now_s: float) -> float:
        while self._sent and self._sent[0][0] < now_s - SENT_WINDOW_S:
            self._sent_bytes -= self._sent.popleft()[1]
        return self._sent_bytes / SENT_WINDOW_S

    def update(self, queued_s: float, now_s: float, *, is_limiting: bool) -> None:
        """Follow the queueing delay. The rate rises only while it ``is_limiting`` the uploads."""
        elapsed_s = min(now_s - self._updated_s, UPDATE_S_MAX)
        self._updated_s = now_s
        sent = self.sent_bytes_per_s(now_s)
        if self._steady == math.inf:
            if queued_s <= FIRST_QUEUE_S:
                return
            self._steady = sent
            self._best.add(-sent / 2, now_s)  # Buffers take more than the line carries.
        growth = self._growth(queued_s, elapsed_s if is_limiting else 0.0)
        carried = min(sent, self.bytes_per_s) if queued_s <= TARGET_S else 0.0
        floor = max(BYTES_PER_S_MIN, -SHARE_MIN * self._best.add(-carried, now_s))
        if is_limiting or growth < 0:
            self._steady = max(floor, self._steady * math.exp(growth * elapsed_s))
        self.bytes_per_s = max(floor, self._steady * math.exp(-PROPORTIONAL_GAIN * queued_s))

    def _growth(self, queued_s: float, limited_s: float) -> float:
        """Return the change of the steady rate's logarithm per second."""
        self._calm_s = self._calm_s + limited_s if queued_s < TARGET_S / 2 else 0.0
        excess_s = min(queued_s - TARGET_S, EXCESS_S_MAX)
        return min(ACCELERATION * self._calm_s - INTEGRAL_GAIN * excess_s, GROWTH_MAX)

    def forget(self) -> None:
        self.bytes_per_s = self._steady = math.inf
