"""Counts a home's traffic by the day, and compares it with the daily and monthly limits. No I/O.

Days begin at 00:00 UTC. Setting the wall clock back does not restore a limit. After a jump back of one day, traffic
still counts towards the later day. After a larger jump, the stored day is considered a clock error: its count carries
over to the current day, and back again if the clock returns to it.
"""

import calendar
from collections.abc import Iterable
from datetime import date, timedelta
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from gossamer.common.formatting import format_bytes
from gossamer.node.home.config import NodeConfig

DAY_S = 86_400
EPOCH = date(1970, 1, 1)
LAST_DAY = (date(9999, 1, 1) - EPOCH).days
DAYS_KEPT = 31
WARN_SHARE = 0.8
"""A node warns at this share of a limit. The rest is a reserve, which the pace of merges leaves untouched."""


class DayTraffic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    day: Annotated[int, Meta(ge=0)] = 0
    """Days since 1970-01-01, UTC."""
    bytes_sent: Annotated[int, Meta(ge=0)] = 0
    bytes_received: Annotated[int, Meta(ge=0)] = 0

    def plus(self, other: DayTraffic) -> DayTraffic:
        return DayTraffic(
            self.day, self.bytes_sent + other.bytes_sent, self.bytes_received + other.bytes_received
        )


class Limit(NamedTuple):
    setting: str
    period: Literal["day", "month"]
    counts_sent: bool
    counts_received: bool

    @property
    def verb(self) -> str:
        return " and ".join(["sent"] * self.counts_sent + ["received"] * self.counts_received)


LIMITS = (
    Limit("upload_bytes_per_day_max", "day", True, False),
    Limit("download_bytes_per_day_max", "day", False, True),
    Limit("upload_bytes_per_month_max", "month", True, False),
    Limit("download_bytes_per_month_max", "month", False, True),
    Limit("traffic_bytes_per_month_max", "month", True, True),
)


class Allowance(NamedTuple):
    """How much of a limit is used in its current period."""

    limit: Limit
    bytes_max: int
    used: int
    seconds: float
    """The rest of the period."""
    renewal_day: int = 0

    @property
    def left(self) -> int:
        return max(0, self.bytes_max - self.used)

    @property
    def for_merges(self) -> float:
        """What merges may still use in each direction, if they send as much as they receive."""
        directions = self.limit.counts_sent + self.limit.counts_received
        return max(0.0, WARN_SHARE * self.bytes_max - self.used) / directions

    @property
    def renewal(self) -> str:
        return "00:00 UTC" + (f" on {_date(self.renewal_day)}" if self.limit.period == "month" else "")


class TrafficCount:
    """``today`` is the count stored by earlier processes, which may be from another day."""

    def __init__(self, today: DayTraffic | None = None, earlier: Iterable[DayTraffic] = ()) -> None:
        self.today = today or DayTraffic()
        self.earlier = {each.day: each for each in earlier}
        """Whole days are kept, so that a changed billing day applies to the traffic so far."""
        self._discarded_day: int | None = None
        """A day that was considered a clock error but may have been correct."""

    def add(self, sent: int, received: int, now_unix_s: float) -> None:
        self._move_to(int(now_unix_s // DAY_S))
        self.today = self.today.plus(DayTraffic(0, sent, received))

    def add_dated(self, traffic: DayTraffic) -> None:
        """Add traffic that another process has noted, perhaps on an earlier day."""
        if traffic.day >= self.today.day:
            self.today = self.today.plus(traffic)
        else:
            self._keep(traffic.plus(self.earlier.get(traffic.day, DayTraffic())))

    def month(self, billing_day: int) -> DayTraffic:
        """Return the traffic since the last billing day."""
        total = DayTraffic(billing_month(self.today.day, billing_day).start).plus(self.today)
        for each in self.earlier.values():
            if each.day >= total.day:
                total = total.plus(each)
        return total

    def allowances(self, config: NodeConfig, now_unix_s: float) -> list[Allowance]:
        """Return the state of each limit that is set."""
        allowances = []
        for limit in LIMITS:
            if not (bytes_max := getattr(config, limit.setting)):
                continue
            traffic, renewal_day = self.today, self.today.day + 1
            if limit.period == "month":
                traffic = self.month(config.billing_day)
                renewal_day = billing_month(self.today.day, config.billing_day).stop
            used = limit.counts_sent * traffic.bytes_sent + limit.counts_received * traffic.bytes_received
            allowances.append(
                Allowance(limit, bytes_max, used, renewal_day * DAY_S - now_unix_s, renewal_day)
            )
        return allowances

    def _move_to(self, day: int) -> None:
        if day == self._discarded_day or day < self.today.day - 1:
            self._discarded_day = self.today.day if day < self.today.day else None
            self.today = msgspec.structs.replace(self.today, day=day)
        elif day > self.today.day:
            self._keep(self.today)
            self.today = DayTraffic(day)

    def _keep(self, traffic: DayTraffic) -> None:
        if traffic.bytes_sent or traffic.bytes_received:
            self.earlier = dict([*(self.earlier | {traffic.day: traffic}).items()][-DAYS_KEPT:])


def billing_month(day: int, billing_day: int) -> range:
    """Return the days of the billing month that contains ``day``. A short month begins one on its last day."""
    today = _date(day)

    def start(months_later: int) -> int:
        year, month = divmod(12 * today.year + today.month - 1 + months_later, 12)
        last = calendar.monthrange(year, month + 1)[1]
        return (date(year, month + 1, min(billing_day, last)) - EPOCH).days

    return range(start(0), start(1)) if day >= start(0) else range(start(-1), start(0))


def spent_problem(allowances: Iterable[Allowance]) -> str:
    """Return a user-facing message if a limit is reached, or else an empty string."""
    spent = [each for each in allowances if not each.left]
    if not spent:
        return ""
    last = max(spent, key=lambda each: (each.seconds, each.limit.period))
    period = "today" if last.limit.period == "day" else "this month"
    amounts = (
        f"{format_bytes(each.used)} {each.limit.verb}" for each in spent if each.seconds == last.seconds
    )
    return (
        f"{period}'s data budget is spent: {', '.join(amounts)}; reconnecting at {last.renewal};"
        f" raise {' and '.join(each.limit.setting for each in spent)}"
    )


def _date(day: int) -> date:
    return EPOCH + timedelta(days=min(day, LAST_DAY))
