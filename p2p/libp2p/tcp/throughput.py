"""Whether a connection's line is quick enough for bulk frames, by when its bytes arrive. IO-free: times are passed in.

One burst is proof enough. An average would tell how busy the two processors are, and where they are busy bulk frames
are needed most.
"""

from __future__ import annotations

import math

QUICK_BYTES_PER_S = 16e6
"""The longest bulk frame then holds the line for a quarter of a second."""
BURST_BYTES_MIN = 128 << 10
"""Fewer may come at once over any line."""
FRAME_S_MAX = 0.5
"""A line that takes longer for a bulk frame is not quick any more."""
REMEMBERED_S = 300.0


class LineSpeed:
    """Of what one connection receives."""

    def __init__(self) -> None:
        self._quick_until_s = -math.inf
        self._empty_s = -math.inf
        """When the socket was last left empty."""
        self._burst_bytes = 0
        """What has arrived since."""

    def is_quick(self, now_s: float) -> bool:
        """As far as is known."""
        return now_s < self._quick_until_s

    def read(self, count: int, now_s: float, *, emptied: bool) -> None:
        """So many bytes were read from the socket; ``emptied``: it had no more."""
        self._burst_bytes += count
        if self._burst_bytes >= max(BURST_BYTES_MIN, QUICK_BYTES_PER_S * (now_s - self._empty_s)):
            self._quick_until_s = now_s + REMEMBERED_S
        if emptied:
            self._empty_s, self._burst_bytes = now_s, 0

    def frame_begins(self, now_s: float) -> None:
        """The payload of a bulk frame is due."""
        self._quick_until_s = now_s + FRAME_S_MAX

    def frame_ends(self, now_s: float) -> None:
        """All of it is here."""
        if self.is_quick(now_s):
            self._quick_until_s = now_s + REMEMBERED_S
