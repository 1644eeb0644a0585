"""A bandwidth limit that several transfers share."""

import trio

UNLIMITED_BYTES_PER_S = 1e15


class RateLimiter:
    """Schedules transfers so that their combined rate stays below ``bytes_per_s_max``.

    A transfer may start once all earlier ones would have finished at that rate. A caller that is at most
    ``late_s_max`` late, because the machine was busy, keeps its slot. Longer idle time earns no burst credit.
    """

    def __init__(self, bytes_per_s_max: float, *, late_s_max: float = 0.0) -> None:
        self.set_rate(bytes_per_s_max)
        self._late_s_max = late_s_max
        self._free_s = 0.0

    def set_rate(self, bytes_per_s_max: float) -> None:
        """Change the rate for the transfers that are not yet scheduled. 0 lifts the limit."""
        self._seconds_per_byte = 1.0 / (bytes_per_s_max or UNLIMITED_BYTES_PER_S)

    def bytes_in(self, seconds: float) -> int:
        return int(seconds / self._seconds_per_byte)

    def delay_s(self) -> float:
        """Return the seconds until the next transfer may start, or 0 if it may start now."""
        return max(0.0, self._free_s - trio.current_time())

    def reserve(self, size: int) -> float:
        """Reserve a slot for ``size`` bytes and return its start time on trio's clock."""
        now_s = trio.current_time()
        begin_s = self._free_s if now_s - self._free_s <= self._late_s_max else now_s
        self._free_s = begin_s + size * self._seconds_per_byte
        return begin_s

    async def acquire(self, size: int) -> None:
        await trio.sleep_until(self.reserve(size))
