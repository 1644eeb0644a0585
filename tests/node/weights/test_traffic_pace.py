"""The pace of merges under the run's traffic budget, and under a member's own limits."""

import math

import pytest

from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.estimates.traffic_budget import WINDOW_S, TrafficBudget
from gossamer.node.home.traffic_count import DAY_S, LIMITS, Allowance
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.node.weights.pacing.intervals import SwarmPace
from gossamer.node.weights.pacing.own_limits import MERGES_TIMED, OwnLimits
from gossamer.node.weights.pacing.schedule import MemberProgress
from gossamer.node.weights.pacing.traffic_pace import TrafficPace
from gossamer.training.spec.run_spec import parse_run_spec

GB, MB = 10**9, 10**6
SPEC = parse_run_spec(f'name = "a"\nmodel.kind = "huggingface"\nschedule.traffic_bytes_max = {400 * GB}')
BUDGET = TrafficBudget.of(SPEC, trained=300 * MB, parameters=8 * GB)
FIRST_DOWNLOAD = 16 * GB + 4 * 300 * MB
SWARM = SwarmPace(MemberProgress(0, 1, 1), interval_s=0, tolerated_s=math.inf, slow=frozenset())


def moved(days: float, other_gb_per_day: float) -> list[tuple[float, int]]:
    """Return the time and a member's total traffic after each merge of 200 MB."""
    pace, now_s, total, totals = TrafficPace(BUDGET), 0.0, 0, []
    while now_s < days * DAY_S:
        pace.follow(
            SWARM, merge_bytes=200 * MB, run_s=days * DAY_S, steps_per_s=1, transferred=total, now_s=now_s
        )
        now_s += pace.requested_s
        total += 200 * MB + round(other_gb_per_day * GB * pace.requested_s / DAY_S)
        totals.append((now_s, total))
    return totals


@pytest.mark.parametrize(("days", "other_gb_per_day"), [(0.5, 0), (7, 0), (7, 20), (90, 0), (90, 5)])
def test_any_30_days_use_most_of_the_budget_and_no_more(days: float, other_gb_per_day: float) -> None:
    totals = moved(days, other_gb_per_day)
    for start_s in range(0, round(max(1, days * DAY_S - WINDOW_S)), 10 * DAY_S):
        window = [total for at_s, total in totals if start_s <= at_s <= start_s + WINDOW_S]
        assert 350 * GB < FIRST_DOWNLOAD + window[-1] - window[0] < 400 * GB
    last_half = sum(at_s > days * DAY_S / 2 for at_s, _ in totals)
    assert last_half > 0.4 * len(totals)


def test_a_member_never_asks_for_so_much_that_it_sits_out() -> None:
    pace, swarm = TrafficPace(BUDGET), SwarmPace(SWARM.progress, 10, tolerated_s=20, slow=frozenset())
    pace.follow(swarm, merge_bytes=GB, run_s=WINDOW_S, steps_per_s=1, transferred=0, now_s=0)
    assert 10 < pace.requested_s < 20


@pytest.mark.parametrize(
    ("setting", "gb", "share", "can_follow"),
    [
        ("download_bytes_per_day_max", 40, 1.0, False),
        ("download_bytes_per_day_max", 100, 1.0, True),
        ("upload_bytes_per_day_max", 9, 0.1, True),
        ("traffic_bytes_per_month_max", 130, 0.5, True),
        ("traffic_bytes_per_month_max", 40, 0.25, False),
    ],
)
def test_a_limited_member_contributes_to_all_shards_as_its_limit_allows(setting, gb, share, can_follow):
    """A merge of 10 MB every 10 s adds up to 86 GB a day."""
    shape = MergeShape(
        (320 * MB,) * 4, updates=(10 * MB,) * 4, shards=((0,), (1,), (2,), (3,)), rules=RunMergeRules.of(SPEC)
    )
    allowance = Allowance(next(each for each in LIMITS if each.setting == setting), gb * GB, 0, DAY_S)
    limits, counts = OwnLimits(shape), [0] * 4
    for height in range(400):
        limits.merged(height, 10.0 * height)
        limits.follow([allowance], members=3, interval_s=10.0, run_s=None)
        assert not (limits.problem and height < MERGES_TIMED)
        if limits.may_contribute(height, 10.0 * height):
            limits.contributed(height, 10.0 * height)
            counts[height % 4] += 1
    assert counts == pytest.approx([100 * share] * 4, rel=0.35)
    assert (setting not in limits.problem) == can_follow
    limits.follow([allowance], members=3, interval_s=10.0, run_s=3600.0)
    assert not limits.problem
