"""The traffic count across midnight, billing days, clock changes and restarts."""

from datetime import date

import pytest

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.traffic_count import (
    DAY_S,
    DAYS_KEPT,
    EPOCH,
    DayTraffic,
    TrafficCount,
    billing_month,
    spent_problem,
)

NOON = 20_000.5 * DAY_S
"""On 2024-10-04."""


def problem_of(count: TrafficCount, now_s: float = NOON, **settings: int) -> str:
    return spent_problem(count.allowances(NodeConfig(**settings), now_s))


def test_traffic_accumulates_and_resets_at_midnight() -> None:
    count = TrafficCount(DayTraffic(20_000, 400, 10))
    count.add(599, 10, NOON + DAY_S / 2 - 1)
    assert (count.today, problem_of(count, upload_bytes_per_day_max=1000)) == (
        DayTraffic(20_000, 999, 20),
        "",
    )
    count.add(1, 0, NOON + DAY_S / 2 - 1)
    assert problem_of(count, upload_bytes_per_day_max=1000) == (
        "today's data budget is spent: 1000 B sent; reconnecting at 00:00 UTC; raise upload_bytes_per_day_max"
    )
    count.add(7, 5, NOON + DAY_S / 2)
    assert (count.today, problem_of(count, upload_bytes_per_day_max=1000)) == (DayTraffic(20_001, 7, 5), "")


def test_each_direction_has_its_own_limit_and_zero_is_unlimited() -> None:
    count = TrafficCount(DayTraffic(20_000, 1500, 2500))
    problem = problem_of(count, upload_bytes_per_day_max=1000, download_bytes_per_day_max=2000)
    assert "1.5 KiB sent, 2.4 KiB received" in problem
    assert problem.endswith("raise upload_bytes_per_day_max and download_bytes_per_day_max")
    assert count.allowances(NodeConfig(), NOON) == []


def test_merges_get_a_limit_less_its_reserve_and_half_of_one_on_both_directions() -> None:
    config = NodeConfig(download_bytes_per_day_max=2000, traffic_bytes_per_month_max=10_000)
    allowances = TrafficCount(DayTraffic(20_000, 800, 1200)).allowances(config, NOON)
    assert [(each.for_merges, each.seconds / DAY_S) for each in allowances] == [(400, 0.5), (3000, 27.5)]


def test_a_month_counts_from_its_billing_day_even_if_that_changes() -> None:
    count = TrafficCount()
    for days_ago in range(40, -1, -1):
        count.add(10, 90, NOON - days_ago * DAY_S)
    assert len(count.earlier) == DAYS_KEPT
    assert [count.month(day).bytes_sent for day in (1, 4, 5)] == [40, 10, 300]
    limits = {"traffic_bytes_per_month_max": 3000, "upload_bytes_per_day_max": 10}
    assert problem_of(count, **limits).startswith("today's")
    assert problem_of(count, **limits | {"traffic_bytes_per_month_max": 400}).startswith(
        "this month's data budget is spent: 400 B sent and received; reconnecting at 00:00 UTC on 2024-11-01"
    )
    count.add(0, 0, NOON + DAY_S)
    assert problem_of(count, NOON + DAY_S, billing_day=5, **limits) == ""


@pytest.mark.parametrize(
    ("today", "billing_day", "start", "end"),
    [
        ("2027-01-04", 15, "2026-12-15", "2027-01-15"),
        ("2026-12-15", 15, "2026-12-15", "2027-01-15"),
        ("2027-02-27", 31, "2027-01-31", "2027-02-28"),
        ("2028-02-29", 30, "2028-02-29", "2028-03-30"),
        ("1970-01-01", 2, "1969-12-02", "1970-01-02"),
    ],
)
def test_billing_months(today: str, billing_day: int, start: str, end: str) -> None:
    day, *bounds = ((date.fromisoformat(each) - EPOCH).days for each in (today, start, end))
    assert billing_month(day, billing_day) == range(*bounds)


def test_an_earlier_download_counts_for_the_month_but_not_for_today() -> None:
    count = TrafficCount(DayTraffic(20_000, 0, 1), [DayTraffic(19_999, 0, 20)])
    count.add_dated(DayTraffic(19_999, 0, 300))
    assert (count.today.bytes_received, count.month(1).bytes_received) == (1, 321)


@pytest.mark.parametrize("back_s", [3600, DAY_S, 400 * DAY_S])
def test_setting_the_clock_back_does_not_restore_a_limit(back_s: float) -> None:
    count, just_after_midnight = TrafficCount(), NOON + DAY_S / 2 + 60
    count.add(1000, 0, NOON)
    count.add(1200, 0, just_after_midnight)
    count.add(100, 0, just_after_midnight - back_s)
    assert (count.today.bytes_sent, count.month(1).bytes_sent) == (1300, 2300)
    # The daily limit still resets soon: a stored day far in the future is not waited for.
    count.add(1, 0, just_after_midnight - back_s + 2 * DAY_S)
    assert count.today.bytes_sent == 1


def test_late_clock_correction_does_not_restore_a_limit() -> None:
    """A machine without a clock battery boots with a date years in the past."""
    count = TrafficCount()
    count.add(1200, 0, NOON)
    count.add(100, 0, NOON - 400 * DAY_S)
    count.add(100, 0, NOON + 60)
    assert count.today.bytes_sent == 1400
    count.add(1, 0, NOON + DAY_S)
    assert count.today.bytes_sent == 1
