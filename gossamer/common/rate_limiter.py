"""A rate that several transfers share. Owns when the next may begin; never moves a byte."""

from __future__ import annotations

import trio


class Pacer:
    """Spaces out transfers so that together they stay below ``bytes_per_s_max``; shared by all it shall bind.

    Work may start once everything started before it would be done at exactly the rate. Who comes no later than
    ``late_s_max`` after that, because this machine was busy, loses nothing by it; a longer pause is nobody's credit.
    """

    def __init__(self, bytes_per_s_max: float, *, late_s_max: float = 0.0) -> None:
        self._seconds_per_byte = 1.0 / bytes_per_s_max
        self._late_s_max = late_s_max
        self._free_s = 0.0

    def worth(self, seconds: float) -> int:
        """Bytes that may go in so much time."""
        return int(seconds / self._seconds_per_byte)

    def delay_s(self) -> float:
        """Seconds until the next transfer may start; 0 when it may start now."""
        return max(0.0, self._free_s - trio.current_time())

    def spend(self, size: int) -> float:
        """Start a transfer of ``size`` bytes; returns when it may begin, on trio's clock."""
        now_s = trio.current_time()
        begin_s = self._free_s if now_s - self._free_s <= self._late_s_max else now_s
        self._free_s = begin_s + size * self._seconds_per_byte
        return begin_s

    async def wait_to_spend(self, size: int) -> None:
        """Queue up for ``size`` bytes."""
        await trio.sleep_until(self.spend(size))
