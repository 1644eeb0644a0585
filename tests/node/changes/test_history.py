"""The rules that make one run of several plans."""

from types import SimpleNamespace

from msgspec.structs import replace

from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.loss_curves import LossCurve, losses_in
from gossamer.node.history.run_history import RunHistory
from gossamer.node.history.tally import MemberTally
from gossamer.node.rules.plans import credit_before, is_undone, last_undoable
from gossamer.node.status import EMPTY_STATUS, CurvePoint, HeldOutCurve
from gossamer.training.spec.run_spec import plan_hash, run_id
from tests.node.changes.plans import ANA, BO, FIRST, after, changed, training


def point(step, height, loss):
    return CurvePoint(step=step, height=height, loss=loss)


def test_changes_are_undone_from_the_last_to_the_first():
    third = changed(second := changed(FIRST))
    once = changed(third, undoes=last_undoable(third))
    twice = changed(once, undoes=last_undoable(once))
    assert [last_undoable(each).plan for each in (third, once)] == [
        plan_hash(second).hex(),
        run_id(FIRST).hex(),
    ]
    assert last_undoable(FIRST) is last_undoable(twice) is last_undoable(after(FIRST)) is None


def test_the_runs_of_earlier_changes_know_whether_they_were_undone():
    third = after(second := after(FIRST))
    once = after(third, undoes=second)
    twice = after(once, undoes=FIRST)
    plans = [run_id(each) for each in (FIRST, second, third, once)]
    assert [is_undone(each, once) for each in plans] == [False, False, True, False]
    assert [is_undone(each, after(twice)) for each in plans] == [False, True, True, True]


def test_credit_leaves_out_the_run_that_the_first_plan_continued():
    changed = after(replace(FIRST, earlier=training(ana=70, bo=5)), ana=100, bo=5)
    assert [(each.name, each.tokens) for each in credit_before(changed)] == [("Ana", 30)]


def test_status_counts_all_plans():
    history = RunHistory(own_peer=ANA)
    history.plans = EarlierPlans.of(after(FIRST, ana=100, bo=200))
    history.plans.add(
        0, {ANA: LossCurve([1, 40], [5.0, 4.0])}, [point(0, 0, 5.0), point(40, 5, 4.0)], {ANA: 42}
    )
    tally = history.counter.current
    tally.members, tally.tokens = {ANA: MemberTally(merges=1, weight=100)}, {ANA: 100}
    tally.weight, tally.merges, tally.height = 100, 1, 1
    history.curves = {ANA: LossCurve([3], [3.5])}
    curve = HeldOutCurve(points=[point(0, 0, 4.0), point(3, 1, 3.0)], best=None, sample_size=1, rising=False)

    status = history.whole(
        replace(EMPTY_STATUS, step=3, run_step=10, steps_total=300, curve=curve, loss_at_start=4.0)
    )
    assert [(each.name, each.share, each.merges) for each in status.contributions.members] == [
        ("Ana", 0.5, 2),
        ("Bo", 0.5, 1),
    ]
    assert (status.progress, status.steps_total, status.changed_at, status.loss_at_start) == (
        110,
        400,
        0.25,
        None,
    )
    assert [(each.step, each.loss) for each in status.curve.points] == [(0, 5), (40, 4), (100, 4), (103, 3)]
    assert (history.whole_curves[ANA].step, status.change_marks) == ([1, 40, 103], [100])


def test_a_newcomer_calls_no_later_weights_untrained():
    curve = HeldOutCurve(points=[point(0, 0, 4.0), point(3, 1, 3.0)], best=None, sample_size=1, rising=False)
    assert EarlierPlans.of(after(FIRST)).whole_held_out(curve).points == [point(103, 1, 3.0)]


def test_a_late_members_loss_is_drawn_at_the_step_of_the_run():
    late = SimpleNamespace(peer=BO, step=3, loss=2.0, state="alive", phase="")
    status = replace(EMPTY_STATUS, peer=ANA, step=48, run_step=50, steps_total=100, loss=1.0, peers=[late])
    assert [*losses_in(status)] == [(ANA, 50, 1.0), (BO, 50, 2.0)]
    late.phase = "paused"
    assert [*losses_in(status)] == [(ANA, 50, 1.0)]
    assert not [*losses_in(replace(status, run_step=100))], (
        "a run that is cut short has no steps up to its end"
    )
