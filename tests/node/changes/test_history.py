"""The rules that make one run of several plans."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gossamer.gossip.merge.messages import MemberWork
from gossamer.node.changes import carrying
from gossamer.node.curve.history import BestMerge, Curve, Measurement
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.loss_curves import LossCurve
from gossamer.node.history.run_history import RunHistory
from gossamer.node.history.tally import MemberTally
from gossamer.node.rules.following import branch_lead
from gossamer.node.rules.plans import credit_before, is_undone, last_undoable
from gossamer.node.status import EMPTY_STATUS, CurvePoint, HeldOutCurve
from gossamer.training.spec.follows import Merged
from gossamer.training.spec.run_spec import run_id
from tests.cli.fake_node import MERGE
from tests.node.changes.plans import ANA, BO, FIRST, after, training


def point(step, height, loss):
    return CurvePoint(step=step, height=height, loss=loss)


def test_changes_are_undone_from_the_last_to_the_first():
    third = after(second := after(FIRST))
    once = after(third, undoes=second)
    twice = after(once, undoes=FIRST)
    assert [last_undoable(each)[1] for each in (third, once)] == [run_id(third).hex(), run_id(second).hex()]
    assert last_undoable(FIRST) is last_undoable(twice) is None
    plans = [run_id(each) for each in (FIRST, second, third, once)]
    assert [is_undone(each, once) for each in plans] == [False, False, True, False]
    assert [is_undone(each, after(twice)) for each in plans] == [False, True, True, True]


def test_credit_leaves_out_the_run_that_the_first_plan_continued():
    changed = after(replace(FIRST, earlier=training(ana=70, bo=5)), ana=100, bo=5)
    assert [(each.name, each.tokens) for each in credit_before(changed)] == [("Ana", 30)]


def test_status_counts_all_plans():
    history = RunHistory(own_peer=ANA)
    history.plans = EarlierPlans.of(after(FIRST, ana=100, bo=200))
    history.plans.add({ANA: LossCurve([1, 40], [5.0, 4.0])}, [point(0, 0, 5.0), point(40, 5, 4.0)], ANA, 42)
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
    assert [(each.step, each.loss) for each in status.curve.points] == [(0, 5), (40, 4), (42, 4), (45, 3)]
    assert (history.whole_curves[ANA].step, status.change_marks) == ([1, 40, 45], [42])


def test_a_newcomer_calls_no_later_weights_untrained():
    curve = HeldOutCurve(points=[point(0, 0, 4.0), point(3, 1, 3.0)], best=None, sample_size=1, rising=False)
    assert EarlierPlans.of(after(FIRST)).whole_held_out(curve).points == curve.points[1:]


def test_the_best_merge_outlasts_a_ruinous_change():
    good = Measurement(point(40, 5, 2.0), [2.0, 2.0])
    curve = replace(
        Curve().with_point(good, training_loss=2.0), best=BestMerge(good.point, MERGE, 9)
    ).for_next_plan()
    for height in (1, 2, 3):
        curve = curve.with_point(
            Measurement(point(30 * height, height, 500.0), [500.0, 500.0]), training_loss=500.0
        )
    assert curve.better_merge()["best"] == point(0, 0, 2.0)
    assert curve.best.report.weights_hash == MERGE.weights_hash
    assert (curve.spikes.has_diverged, curve.spikes.good_heights) == (True, range(1))


@pytest.mark.parametrize(("tokens", "count"), [(10, 0), (14, 1)])
def test_a_combination_takes_unmerged_steps_only_if_it_has_new_ones(monkeypatch, tokens, count):
    def record(height, tokens):
        work = [MemberWork(peer=ANA, tokens=tokens, dropped=0)]
        return SimpleNamespace(height=height, work=work, combines=True, moved=[0])

    monkeypatch.setattr(carrying, "included_members", lambda _: [ANA])
    combination = record(6, tokens)
    run = SimpleNamespace(chain=SimpleNamespace(records=lambda: [SimpleNamespace(record=combination)]))
    assert (
        carrying.Carrier(run, ANA, None, None, None, None)._merged_between(record(5, 10), combination)
        == [combination] * count
    )


@pytest.mark.parametrize(("own", "expected"), [(10, (0, 0.0)), (40, (30, 0.6))])
def test_a_member_brings_its_share_of_a_separate_branch(own, expected):
    successor = after(FIRST)
    merged = (Merged(ANA[-8:], 10), Merged(BO[-8:], 30))
    successor = replace(successor, follows=replace(successor.follows, merged=merged))
    work = [MemberWork(peer=ANA, tokens=own, dropped=0), MemberWork(peer=BO, tokens=10, dropped=0)]
    assert branch_lead(FIRST, work, successor, ANA) == expected
