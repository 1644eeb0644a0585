"""The daily hours in which a node trains (``--hours``). No I/O: the time and the time zone are passed in."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from time import struct_time

ALWAYS = "always"
DAY_MINUTES = 24 * 60
RANGES_MAX = 24
_TIME = r"\s*([0-9]{1,2})(?::([0-5][0-9]))?\s*"
_RANGE = re.compile(f"{_TIME}-{_TIME}")

LocalTime = Callable[[float], struct_time]
"""Converts seconds since the epoch, as ``time.localtime`` does."""


@dataclass(frozen=True, slots=True)
class Hours:
    """Ranges of minutes after local midnight. Each excludes its end, and may wrap around midnight."""

    ranges: tuple[tuple[int, int], ...]

    @classmethod
    def parse(cls, text: str) -> Hours | None:
        """Parse ranges such as ``22:00-07:00,12-13``. Return None if they cover the whole day. Raises ValueError."""
        if text == ALWAYS:
            return None
        if text.count(",") >= RANGES_MAX:
            raise ValueError(f"expected at most {RANGES_MAX} ranges")
        hours = cls(tuple(map(_parse_range, text.split(","))))
        return None if all(map(hours._has_minute, range(DAY_MINUTES))) else hours

    def __str__(self) -> str:
        return ",".join("-".join(f"{at // 60:02}:{at % 60:02}" for at in ends) for ends in self.ranges)

    def contains(self, now_s: float, local_time: LocalTime) -> bool:
        local = local_time(now_s)
        return self._has_minute(60 * local.tm_hour + local.tm_min)

    def next_start_s(self, now_s: float, local_time: LocalTime) -> float:
        """Return the first time from ``now_s`` on that is within the hours.

        It tries every minute, because daylight saving time repeats some and skips others, or even a whole range.
        """
        first = int(now_s // 60)
        times_s = (max(now_s, 60.0 * minute) for minute in range(first, first + 3 * DAY_MINUTES))
        return next(at_s for at_s in times_s if self.contains(at_s, local_time))

    def _has_minute(self, minute: int) -> bool:
        return any(
            start <= minute < end if start < end else not end <= minute < start for start, end in self.ranges
        )


def _parse_range(text: str) -> tuple[int, int]:
    if match := _RANGE.fullmatch(text):
        start, end = (60 * int(match[at]) + int(match[at + 1] or 0) for at in (1, 3))
        if start != end and start < DAY_MINUTES and end <= DAY_MINUTES:
            return start, end
    raise ValueError(f"expected two different times on a 24-hour clock, such as 22:00-07:00, or {ALWAYS}")
