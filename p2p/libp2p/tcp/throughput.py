"""Decide from arrival times whether a link is fast enough for bulk frames.

One fast burst is enough: an average would measure how busy the CPUs are, and bulk frames help most when they are.
"""

import math

FAST_BYTES_PER_S = 16e6
"""At this rate the longest bulk frame occupies the link for a quarter of a second."""
BURST_BYTES_MIN = 128 << 10
"""Smaller bursts can arrive at once on any link."""
FRAME_S_MAX = 0.5
"""A link on which one bulk frame takes longer than this no longer counts as fast."""
FAST_FOR_S = 300.0


class LinkSpeed:
    def __init__(self) -> None:
        self._fast_until_s = -math.inf
        self._empty_s = -math.inf  # When a read last emptied the socket.
        self._burst_bytes = 0  # Bytes received since then.

    def is_fast(self, now_s: float) -> bool:
        return now_s < self._fast_until_s

    def read(self, count: int, now_s: float, *, emptied: bool) -> None:
        """Record a read of ``count`` bytes. ``emptied`` is True if it drained the socket."""
        self._burst_bytes += count
        if self._burst_bytes >= max(BURST_BYTES_MIN, FAST_BYTES_PER_S * (now_s - self._empty_s)):
            self._fast_until_s = now_s + FAST_FOR_S
        if emptied:
            self._empty_s, self._burst_bytes = now_s, 0

    def frame_begins(self, now_s: float) -> None:
        self._fast_until_s = now_s + FRAME_S_MAX

    def frame_ends(self, now_s: float) -> None:
        if self.is_fast(now_s):
            self._fast_until_s = now_s + FAST_FOR_S
