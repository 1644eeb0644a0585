"""How often a member can merge, and how often the swarm does."""

import pytest

from gossamer.gossip.membership.messages import MERGE_INTERVAL_S_MAX
from gossamer.node.home.traffic_count import LIMITS, Allowance
from gossamer.node.weights.pacing.intervals import MemberPace, MergeTraffic, SwarmPace, own_interval
from gossamer.node.weights.pacing.schedule import MemberProgress

MB = 1_000_000


def swarm_of(*members, step_parts=1):
    """Each member is (step, steps per second, interval)."""
    paces = {
        str(number): MemberPace(MemberProgress(step, 1000, speed), interval_s, step_parts)
        for number, (step, speed, interval_s) in enumerate(members)
    }
    return SwarmPace.of(paces, every_steps=2)


def left(size: int) -> Allowance:
    """Return a daily limit that leaves ``size`` for the merges of the next 1,000 s."""
    return Allowance(LIMITS[0], size * 5 // 4, 0, 1000)


@pytest.mark.parametrize(
    ("rate", "allowances", "run_s", "expected"),
    [
        (None, [], None, (0, "steps")),
        (MB, [], 100, (10, "uplink")),
        (MB, [left(100 * MB)], None, (100, "budget")),
        (MB, [left(100 * MB)], 500, (50, "budget")),
        (MB, [left(10_000 * MB)], 500, (10, "uplink")),
        (MB, [left(100 * MB), left(0)], None, (1000, "budget")),
        (1e-9, [], None, (MERGE_INTERVAL_S_MAX, "uplink")),
    ],
)
def test_own_interval_is_set_by_the_tightest_limit(rate, allowances, run_s, expected):
    assert (
        own_interval(MergeTraffic(9 * MB, MB), upload_bytes_per_s=rate, allowances=allowances, run_s=run_s)
        == expected
    )


def test_tiny_payloads_do_not_make_the_uplink_look_busy():
    interval = own_interval(MergeTraffic(100, 20_000), upload_bytes_per_s=10_000, allowances=[], run_s=None)
    assert interval.seconds == pytest.approx(0.02)


def test_uplink_is_inferred_from_the_duration_of_a_large_merge_only():
    assert MergeTraffic(9 * MB, MB).rate_in(20.0) == MB / 2
    assert MergeTraffic(9 * MB, MB).rate_in(0.0) is None
    assert MergeTraffic(1000, 8000).rate_in(0.3) is None


def test_swarm_waits_for_similar_members_but_not_for_a_slow_one():
    swarm = swarm_of((50, 1, 10), (50, 1, 11), (50, 1, 12), (50, 1, 20), (50, 1, 100))
    assert (swarm.interval_s, swarm.slow) == (20, {"4"})


def test_long_steps_make_a_member_slow():
    assert swarm_of((50, 10, 0), (50, 10, 0), (25, 5, 0), (5, 1, 0)).slow == {"3"}


def test_neither_of_two_members_is_slow_and_the_faster_one_sets_the_progress():
    swarm = swarm_of((50, 10, 1), (5, 1, 100))
    assert (swarm.interval_s, swarm.slow, swarm.progress.step) == (100, set(), 50)


def test_one_of_three_members_controls_neither_the_progress_nor_the_interval():
    swarm = swarm_of((50, 10, 2), (49, 10, 2), (2**53, 1e9, MERGE_INTERVAL_S_MAX))
    assert (swarm.progress, swarm.interval_s) == ((50, 1000, 10), 2)


def test_a_newcomer_arrives_at_the_pace_of_the_voters_who_do_not_count_it():
    def member(step, speed):
        return MemberPace(MemberProgress(step, 1000, speed), 0.0)

    voters = {"a": member(400, 1.0), "b": member(300, 0.6)}
    theirs = SwarmPace.of(voters, every_steps=2)
    own = SwarmPace.of(voters | {"c": member(100, 0.2)}, every_steps=2, newcomer="c")
    assert (own.progress, own.interval_s, own.slow) == (theirs.progress, theirs.interval_s, {"c"})


def test_a_member_with_one_step_in_each_rotation_is_not_slow():
    members = (0, 1 / 4, 15), (0, 1 / 4, 15), (0, 1 / 48, 15)
    assert swarm_of(*members).slow == {"2"}
    assert not swarm_of(*members, step_parts=4).slow


@pytest.mark.parametrize(("fastest_s", "step_parts", "expected_s"), [(4, 1, 48), (4, 4, 12), (24, 4, 48)])
def test_shards_let_a_fast_member_merge_often_beside_a_slow_majority(fastest_s, step_parts, expected_s):
    swarm = swarm_of((0, 1 / fastest_s, 0), (0, 1 / 24, 0), (0, 1 / 24, 0), step_parts=step_parts)
    assert swarm.steps_s == pytest.approx(expected_s)
