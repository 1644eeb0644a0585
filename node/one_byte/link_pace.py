"""Decides how many probes a member sends, from how late the others receive them. It does no I/O.

A batch's clock says how many probes its author had. If this node passed that count long ago, probes are queuing on some
link. Every member then halves its rate, and raises it again while batches arrive on time. All members must receive all
probes, so the slowest link sets the rate.
"""

import math
from bisect import bisect_right
from collections import deque

RATE_MIN, RATE_INITIAL = 16.0, 256.0
"""In probes per second."""
GROWTH, ADJUST_S = 1.2, 10.0
SPLIT_SHARE = 0.25
COUNTS_KEPT, COUNT_EVERY_S = 1024, 1.0


class LinkPace:
    def __init__(self, now_s: float) -> None:
        self.rate = RATE_INITIAL
        self._counts: deque[tuple[int, float]] = deque(maxlen=COUNTS_KEPT)
        """The number of probes that counted here, and since when."""
        self._credit = 0.0
        self._granted_s = self._adjust_at_s = now_s
        self._late_s = -math.inf
        self._is_limiting = False

    def counted(self, probes: int, now_s: float) -> None:
        if not self._counts or (
            probes > self._counts[-1][0] and now_s - self._counts[-1][1] >= COUNT_EVERY_S
        ):
            self._counts.append((probes, now_s))

    def heard(self, clock: int, now_s: float, expected_s: float) -> None:
        """Note another member's newest batch. On idle links, its clock would be at most ``expected_s`` old."""
        index = bisect_right(self._counts, (clock, math.inf))
        delay_s = now_s - self._counts[index][1] if index < len(self._counts) else 0.0
        if delay_s > expected_s:
            self._late_s = now_s
        if now_s < self._adjust_at_s:
            return
        if delay_s > expected_s:
            # The lower rate shows in the clocks only after about the same delay.
            self.rate, self._adjust_at_s = max(RATE_MIN, self.rate / 2), now_s + min(delay_s, 2 * expected_s)
        elif self._is_limiting and now_s - self._late_s > expected_s:
            self.rate, self._adjust_at_s = self.rate * GROWTH, now_s + ADJUST_S

    def grant(self, wanted: int, now_s: float, *, rate_max: float = math.inf, is_split: bool = False) -> int:
        """Return how many of ``wanted`` probes may be sent now.

        If the swarm ``is_split``, the links are idle, but the missing members will have to fetch everything later.
        """
        rate = min(self.rate * (SPLIT_SHARE if is_split else 1.0), rate_max)
        earned = max(RATE_MIN, rate) * (now_s - self._granted_s)
        self._credit, self._granted_s = min(self._credit + earned, wanted), now_s
        granted = int(self._credit)
        self._credit -= granted
        self._is_limiting = granted < wanted and self.rate < rate_max and not is_split
        return granted
