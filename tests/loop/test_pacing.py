"""Members of different speeds and lengths keep to one schedule. Time is simulated."""

import statistics
from collections import deque
from types import SimpleNamespace

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.loop.pacing import Pacing
from gossamer.loop.step_times import Bursts, StepTimes
from gossamer.node.peers.heartbeat_fields import Signals, Standby
from gossamer.node.trainer.protocol import MemberPosition
from gossamer.node.weights.programs.others import Overruns, entry_step, member_positions, member_steps
from tests.loop.heartbeats import beat

PROGRAMS = SimpleNamespace(one_byte=UNSET, is_custom=True)


class Member:
    def __init__(self, step_s, length=4000, *, step=0, slowdown_max=10):
        self.step_s, self.length, self.step = step_s, length, step
        self.pacing, self.pauses = Pacing(slowdown_max), deque([0.0], maxlen=5)
        self.now_s, self.beat_s, self.beat = 0.0, -100.0, beat(0, 0.0)


def ends_s(members, heartbeat_s):
    """Return when each member takes its last step."""
    while training := [each for each in members if each.step < each.length]:
        own = min(training, key=lambda each: each.now_s)
        own.step += 1
        if own.now_s >= own.beat_s + heartbeat_s:
            speed = 1 / (own.step_s + statistics.fmean(own.pauses))
            own.beat, own.beat_s = beat(own.step, speed, own.length), own.now_s
        beats = [("peer", each.beat, own.now_s - each.beat_s) for each in training if each is not own]
        own.pauses.append(own.pacing.pause_s(own.step, own.step_s, member_steps(beats, own.length), 0.0))
        own.now_s += own.pauses[-1] + own.step_s
    return [each.now_s for each in members]


@pytest.mark.parametrize("heartbeat_s", [1, 10])
@pytest.mark.parametrize(
    "members",
    [
        lambda: [Member(0.1), Member(0.1)],
        lambda: [Member(0.1), Member(0.05), Member(0.02)],
        lambda: [Member(0.1), Member(0.1, 800), Member(0.03, 8000)],
        lambda: [Member(0.1), Member(0.1, step=400)],
        lambda: [Member(0.1), Member(0.1, 12)],
    ],
    ids=["equal", "unequal speeds", "unequal lengths", "one is ahead", "much less data"],
)
def test_members_end_together_and_as_soon_as_the_slowest_can(members, heartbeat_s):
    assert ends_s(members(), heartbeat_s) == pytest.approx([400] * len(members()), rel=0.02)


def test_a_member_slows_down_only_as_far_as_it_allows_and_says_whom_it_leaves_behind(warnings):
    assert ends_s([Member(0.1, slowdown_max=1), Member(0.2)], 1) == pytest.approx([400, 800])
    assert not warnings
    assert ends_s([Member(0.1), Member(2.0)], 1) == pytest.approx([400, 8000])
    assert len(warnings) == 1
    assert "over 10 times slower" in warnings[0]


def test_a_member_that_takes_no_steps_is_not_waited_for():
    assert member_steps([("peer", beat(5, 0.0), 1.0)], 0) == []


@pytest.mark.parametrize(
    ("own", "beats", "length", "expected"),
    [
        (0, [], 0, 300),
        (0, [replace(beat(0, 0.0), vector=Standby(True, 7).to_bytes())], 0, 300),
        (0, [beat(280)], 0, 280),
        (350, [beat(280)], 0, 350),
        (0, [beat(300, length=400)], 100, 75),
        (0, [beat(300, 0.0, length=400)], 100, 75),
        (0, [Signals(idle=True).write(beat(300, 0.0, length=400))], 100, 75),
        (300, [Signals(idle=True).write(beat(300, 0.0, length=400))], 800, 300),
        (0, [beat(300)], 400, 300),
        (50, [], 100, 50),
        (50, [beat(400, 0.0, length=400)], 400, 400),
        (400, [beat(400, 0.0, length=400)], 800, 400),
    ],
)
def test_a_program_enters_at_the_swarms_share_of_its_own_length(own, beats, length, expected):
    assert entry_step(PROGRAMS, own, 300, beats, length) == expected


def test_a_much_shorter_program_waits_while_a_longer_one_validates():
    resting = [("peer", beat(100, 0.0, length=400), 0.0)]

    def awaited(step, length):
        return Pacing(10).resting_with_more_steps(step, member_positions(PROGRAMS, resting, length))

    assert [len(awaited(*each)) for each in [(3, 12), (4, 12), (200, 400)]] == [0, 1, 0]


@pytest.mark.parametrize(
    ("durations_s", "step_s", "has_rested"),
    [
        (([3.61] + [0.01] * 39) * 3 + [3.61], 0.1, True),
        (([0.31] + [0.01] * 9) * 2000, 0.04, False),
        ([60] + [0.1] * 50 + [600], 0.1, False),
        (([0.1] * 500 + [5]) * 5, 0.1, False),
        (([4] + [0.1] * 9) * 5 + [0.1] * 30, 0.1, False),
        ([0.1] * 500 + [1] * 100, 1, False),
    ],
    ids=["rollouts", "a slow loader", "compilation", "validation", "bursts have ended", "slowing down"],
)
def test_the_speed_includes_rests_only_if_they_recur_and_take_much_of_the_time(
    durations_s, step_s, has_rested
):
    times = StepTimes()
    for seconds in durations_s:
        times.add(seconds)
    assert (times.step_s, times.has_rested) == (pytest.approx(step_s), has_rested)


def test_a_burst_waits_for_members_that_are_behind_but_only_once_for_one_that_is_stuck():
    pacing, bursts = Pacing(10), Bursts(2.0, 40, 0.06)
    behind = [MemberPosition("a", 80, "resting"), MemberPosition("b", 70, "stepping")]
    others = [*behind, MemberPosition("c", 81, "resting"), MemberPosition("d", 5, "idle")]
    assert (pacing.awaited(81, bursts, others), pacing.burst_wait_s(bursts)) == (behind, 18)
    assert pacing.awaited(81, bursts._replace(rest_s=0.3), others) == behind[:1]
    pacing.give_up(behind)
    moved = MemberPosition("b", 80, "resting")
    assert pacing.awaited(121, bursts, [behind[0], moved]) == [moved]
    assert Pacing(1).burst_wait_s(bursts) == 0


@pytest.mark.parametrize(
    ("start", "end", "overruns"), [(480, 520, 0), (300, 500, 0), (900, 920, 0), (480, 750, 1), (50, 500, 1)]
)
def test_a_finished_member_follows_another_only_to_a_nearby_end(start, end, overruns):
    found = Overruns(500)
    found.update([MemberPosition("a", start, "stepping")], member_steps([("a", beat(start, 10), 0)], 0))
    found.update([MemberPosition("a", end, "idle")], [])
    assert len(found.members) == overruns


@pytest.mark.parametrize(("slowdown_max", "end", "told"), [(10, 520, 0), (10, 750, 1), (1, 750, 0)])
def test_a_member_that_runs_far_past_anothers_end_is_told_once(warnings, slowdown_max, end, told):
    pacing = Pacing(slowdown_max)
    pacing.check_overrun(400, [MemberPosition("a", 490, "stepping")])
    for step in range(401, end):
        pacing.check_overrun(step, [MemberPosition("a", 500, "idle"), MemberPosition("earlier", 9, "idle")])
    assert [text.split(",")[0] for text in warnings] == ["a stopped at step 500"] * told
