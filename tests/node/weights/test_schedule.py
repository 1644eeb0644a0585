"""The node schedule and the merge watch, driven by hand-fed events."""

import itertools

import pytest

from gossamer.node.weights.pacing.schedule import (
    AwaitFinalMerge,
    Exchange,
    Finished,
    MemberProgress,
    MergeWatch,
    NodeSchedule,
    Train,
    has_stragglers,
)
from gossamer.training.spec.schedules import EvenPoints


def make_schedule(**changes: object) -> NodeSchedule:
    settings: dict = {
        "steps_total": 20,
        "every_steps": 5,
        "fragments": 2,
        "merge_points": [1.0],
        "exchanging": True,
    }
    return NodeSchedule(**{**settings, **changes})


def test_training_runs_to_the_boundary_then_exchanges_fragments_in_turn() -> None:
    schedule = make_schedule()
    exchanges = []
    while isinstance(plan := schedule.plan(), Train):
        due = schedule.trained(schedule.step + plan.steps_max)
        if due is not None:
            exchanges.append(due)
            schedule.exchange_ended()
    assert exchanges == [Exchange(1, 5), Exchange(0, 10), Exchange(1, 15)]
    assert isinstance(plan, AwaitFinalMerge)


def test_an_exchange_due_while_one_is_in_flight_is_skipped_and_counted() -> None:
    schedule = make_schedule()
    assert schedule.trained(5) is not None
    assert schedule.trained(10) is None
    assert schedule.exchanges_skipped == 1
    schedule.exchange_ended()
    assert schedule.trained(15) == Exchange(1, 15)


def test_resumed_node_trains_only_the_rest_of_the_interval() -> None:
    schedule = make_schedule()
    schedule.resume(7)
    assert schedule.plan() == Train(3)


def test_finished_only_after_every_merge_point_is_passed() -> None:
    schedule = make_schedule(merge_points=[0.5, 1.0])
    schedule.trained(20)
    schedule.merge_committed(1)
    assert isinstance(schedule.plan(), AwaitFinalMerge)
    schedule.merge_committed(2)
    assert isinstance(schedule.plan(), Finished)


def test_a_slow_member_is_finished_with_the_last_merge() -> None:
    schedule = make_schedule(merge_points=[0.5, 1.0])
    schedule.trained(2)
    schedule.merge_committed(1)
    assert schedule.plan() == Train(3)
    schedule.merge_committed(2)
    assert isinstance(schedule.plan(), Finished)


def test_training_continues_after_an_early_last_merge() -> None:
    schedule = make_schedule(merge_points=[0.5])
    schedule.trained(10)
    schedule.merge_committed(1)
    assert schedule.plan() == Train(5)
    schedule.trained(20)
    assert isinstance(schedule.plan(), Finished)


def test_stage_spans_from_the_last_merge_to_the_one_after_the_next() -> None:
    schedule = make_schedule(merge_points=[0.25, 0.5, 0.75, 1.0])
    assert schedule.stage == (0, 10)
    schedule.merge_committed(3)
    assert schedule.stage == (15, 20)
    assert make_schedule(merge_points=[]).stage == make_schedule(merge_points=[0.5]).stage == (0, 20)


def test_stage_does_not_list_the_merge_points() -> None:
    class UnlistedPoints(EvenPoints):
        def __iter__(self):
            raise AssertionError("the stage is needed before every slice of steps")

    schedule = make_schedule(steps_total=2**40, merge_points=UnlistedPoints(2**38))
    schedule.merge_committed(5)
    assert schedule.stage == (20, 28)


def test_without_merges_a_run_is_over_after_its_last_step() -> None:
    schedule = make_schedule(merge_points=[])
    assert isinstance(schedule.plan(), Train)
    schedule.trained(20)
    assert isinstance(schedule.plan(), Finished)


def test_point_is_near_once_any_member_is_halfway_there() -> None:
    schedule = make_schedule(merge_points=[0.5, 1.0])
    members = [MemberProgress(0, 20, 1.0), MemberProgress(14, 20, 1.0)]
    assert [schedule.is_near(point, members) for point in (1, 2, 3)] == [True, False, False]
    assert schedule.is_near(2, [MemberProgress(15, 20, 1.0)])
    assert not schedule.is_near(1, [MemberProgress(4, 20, 1.0)])


def test_no_exchange_is_due_if_exchanges_are_off() -> None:
    schedule = make_schedule(exchanging=False)
    assert schedule.trained(5) is None
    assert schedule.exchanges_skipped == 0


def progress(*steps: int, speed: float = 10.0) -> list[MemberProgress]:
    return [MemberProgress(step, 100, speed) for step in steps]


@pytest.fixture
def watch() -> MergeWatch:
    return MergeWatch([0.5, 1.0], wait_s_max=30.0)


def test_due_at_once_when_all_members_have_arrived(watch: MergeWatch) -> None:
    assert not watch.due(0, progress(49, 49), 0.0, others_known=False)
    assert watch.due(0, progress(50, 51), 0.1, others_known=False)
    assert not watch.due(2, progress(100, 100), 0.2, others_known=False)


def test_last_point_waits_for_stragglers_according_to_their_speed(
    watch: MergeWatch,
) -> None:
    # The last needs 4 s at 10 steps/s, so the timeout is 2 + 1.5 * 4 = 8 s.
    late = progress(100, 100, 100, 60)
    assert not watch.due(1, late, 100.0, others_known=False)
    assert not watch.due(1, late, 107.9, others_known=False)
    assert watch.due(1, late, 108.0, others_known=False)


def test_early_member_waits_at_the_last_point_up_to_the_cap(watch: MergeWatch) -> None:
    early = progress(100, 60, 60, 60)
    assert not watch.due(1, early, 100.0, others_known=False)
    assert not watch.due(1, early, 129.9, others_known=False)
    assert watch.due(1, early, 130.0, others_known=False)


def test_members_of_unknown_speed_are_waited_for_up_to_the_cap(watch: MergeWatch) -> None:
    stuck = [*progress(100, 100), MemberProgress(0, 100, 0.0)]
    assert not watch.due(1, stuck, 0.0, others_known=False)
    assert not watch.due(1, stuck, 29.9, others_known=False)
    assert watch.due(1, stuck, 30.0, others_known=False)


def test_a_new_point_starts_a_new_wait() -> None:
    watch = MergeWatch([0.5, 1.0, 1.0], wait_s_max=30.0)
    assert not watch.due(1, progress(100, 10), 0.0, others_known=False)
    assert not watch.due(2, progress(100, 10), 29.0, others_known=False)
    assert watch.due(2, progress(100, 10), 59.0, others_known=False)


def merges_in(seconds: int, speeds: list[float], begins_s: list[float]) -> list[int]:
    """Return the times at which merges become due, with a point every ten steps, for these speeds and start times."""
    watch, passed, due_s = MergeWatch([n / 100 for n in range(1, 101)], wait_s_max=60.0), 0, []
    for now_s in range(seconds):
        members = [
            MemberProgress((now_s - begins) * speed, 1000, speed)
            for speed, begins in zip(speeds, begins_s, strict=True)
            if now_s >= begins
        ]
        if watch.due(passed, members, float(now_s), others_known=True):
            passed = watch.passed(passed, members)
            due_s.append(now_s)
    return due_s


def test_late_or_slow_members_do_not_slow_down_merges() -> None:
    equal = merges_in(400, [1.0] * 4, [0.0] * 4)
    assert equal == list(range(10, 400, 10))
    assert merges_in(400, [1.0] * 5, [0.0] * 4 + [95.0]) == equal
    assert merges_in(400, [1.0] * 3 + [0.6], [0.0] * 4)[3:] == equal[3:]
    many_late = merges_in(400, [1.0] * 24, [0.0] * 4 + [95.0] * 20)
    assert len(many_late) >= len(equal) - 1


def test_one_fast_member_does_not_speed_up_merges() -> None:
    due_s = merges_in(400, [2.5] + [0.25] * 3, [0.0] * 4)
    assert min(later - earlier for earlier, later in itertools.pairwise(due_s)) >= 30


@pytest.mark.parametrize("speeds", [[1.0, 0.5], [1.0, 1.0, 0.5, 0.5]])
def test_merges_continue_while_most_members_train(speeds: list[float]) -> None:
    due_s = merges_in(2500, speeds, [0.0] * len(speeds))
    assert due_s[len(due_s) // 2] > 900
    assert due_s[-2] > 1800


def test_node_that_sees_no_known_member_waits_before_merging_alone(watch: MergeWatch) -> None:
    alone = progress(100)
    assert not watch.due(0, alone, 10.0, others_known=True)
    assert not watch.due(0, alone, 39.9, others_known=True)
    assert watch.due(0, alone, 40.0, others_known=True)
    assert watch.due(1, alone, 40.1, others_known=False)
    assert not watch.due(1, alone, 40.2, others_known=True)
    assert watch.due(1, progress(100, 100), 40.3, others_known=True)


def test_late_merge_passes_all_points_that_most_members_reached() -> None:
    watch = MergeWatch([0.2, 0.4, 0.6, 1.0], wait_s_max=20.0)
    assert watch.passed(0, progress(20, 20, 20)) == 1
    assert watch.passed(0, progress(70, 41, 20)) == 2
    assert watch.passed(0, progress(70, 99, 20)) == 3
    # The last point requires all members.
    assert watch.passed(1, progress(100, 100, 99)) == 3
    assert watch.passed(1, progress(100, 100, 100)) == 4
    assert watch.passed(3, progress(100, 0, 0)) == 4


@pytest.mark.parametrize(
    ("steps", "pause_s"),
    [
        ([0, 50], MergeWatch.POLL_S_MAX),
        ([0, 96], 3.0),
        ([99.9, 0], MergeWatch.POLL_S_MIN),
        ([100, 0], MergeWatch.POLL_S_WAITING),
        ([100, 99], 0.75),
        ([100, 100], MergeWatch.POLL_S_WAITING),
    ],
)
def test_polling_pauses_until_a_merge_can_be_due(steps: list[float], pause_s: float) -> None:
    watch = MergeWatch([1.0], wait_s_max=20.0)
    members = [MemberProgress(step, 100, 1.0) for step in steps]
    assert watch.pause_s(0, members) == pytest.approx(pause_s)
    assert watch.pause_s(1, members) == MergeWatch.POLL_S_MAX


@pytest.mark.parametrize(
    ("member", "awaited"),
    [
        (MemberProgress(90, 100, 1.0), True),
        (MemberProgress(96, 100, 1.0), False),
        (MemberProgress(100, 100, 1.0), False),
        (MemberProgress(10, 100, 0.0), False),
    ],
    ids=["far", "nearly there", "done", "standing still"],
)
def test_straggler_is_awaited_unless_it_has_stalled(member: MemberProgress, awaited: bool) -> None:
    assert has_stragglers([member], longer_s=5.0) is awaited
    assert has_stragglers([MemberProgress(100, 100, 1.0), member], longer_s=5.0) is awaited


def test_members_that_are_all_behind_the_schedule_merge_outside_it() -> None:
    watch = MergeWatch([0.1 * point for point in range(1, 11)], wait_s_max=60)
    late, later, leader = (MemberProgress(step, 1000, 10.0) for step in (200, 100, 500))
    assert not watch.extra_due(5, [late, later], 8.0), "they have not trained for an interval yet"
    assert watch.extra_due(5, [late, later], 10.0)
    assert not watch.extra_due(5, [later, late], 10.0), "the one that is ahead goes first"
    assert watch.extra_due(5, [later, late], 12.0)
    assert not watch.extra_due(5, [late, later, leader], 100.0), "the leader keeps the schedule going"
    assert not watch.extra_due(5, [MemberProgress(200, 1000, 0.0)], 100.0), "no member is training"
    assert not watch.extra_due(0, [later], 100.0)
    assert not watch.extra_due(10, [later], 100.0)


def test_a_node_behind_the_schedule_agrees_to_merges_at_its_own_pace_and_no_faster() -> None:
    points = [point / 20 for point in range(1, 21)]
    late = NodeSchedule(steps_total=2000, every_steps=100, fragments=1, merge_points=points, exchanging=False)
    late.merge_committed(10)
    for point in range(11, 15):
        # Each merge is called an interval after the one before, and takes up to 40 % of an interval.
        called_at = 100 * (point - 10)
        late.trained(called_at)
        assert late.is_near(point, [])
        late.trained(called_at + 10 * (point - 10))
        late.merge_committed(point)
    late.merge_committed(15)
    assert not late.is_near(16, []), "a proposer cannot use up the schedule"
    late.trained(1000)
    assert not late.is_near(17, []), "nor skip a point"
    late.merge_committed(19)
    late.trained(1200)
    assert not late.is_near(20, []), "nor end the run"
