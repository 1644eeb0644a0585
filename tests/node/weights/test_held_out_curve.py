"""Nodes in virtual time measure a held-out curve within their budget and keep the best merge."""

import dataclasses
import errno

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.netsim.world.queries import merge_count_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.curve.history import CURVE_FILE
from gossamer.node.curve.storage import FOLDER, read_best, read_curve
from gossamer.node.estimates.write_budget import BEST_MERGES_SHARE
from gossamer.node.mode import chosen_best_of
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.small_world import open_small_world
from tests.netsim.swarms.node_status import status_of
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished
from tests.node.weights.overfitting_runs import (
    BEST_STEP,
    SPEC,
    SPEC_TEXT,
    finish,
    measuring_world,
    overfitting,
    use_sample,
)


async def test_curve_runs_from_the_initial_model_to_the_final_merge(autojump_clock):
    async with measuring_world(machines=2) as world:
        for node in await finish(world):
            status = status_of(node)
            first, *_, last = status.curve.points
            assert (first.step, first.height) == (0, 0)
            assert (last.step, last.height) == (800, status.last_merge.height)
            assert last.loss == pytest.approx(status.last_merge.loss_merged)
            assert len(status.curve.points) > 10
            assert status.problems == []


async def test_a_slow_member_places_its_points_at_the_steps_of_the_run(autojump_clock):
    spec = parse_run_spec(SPEC_TEXT.replace('preset = "every"', 'preset = "adaptive"'))
    async with measuring_world(spec, machines=2) as world:
        costs = world.machines[1].costs
        world.machines[1].costs = dataclasses.replace(costs, step_s=6 * costs.step_s)
        fast, slow = await world.start_all()
        await until(lambda: finished([fast, slow]), seconds=600)
        assert slow.step < 400
        assert [status_of(each).curve.points[-1].step > 700 for each in (fast, slow)] == [True, True]


async def test_measurements_take_at_most_three_percent_of_training_time(autojump_clock, monkeypatch):
    calls = []
    use_sample(monkeypatch, lambda learner: calls.append(learner.step) or 1.0, pieces=12)
    async with measuring_world() as world:
        (node,) = await finish(world)
        during_training = [step for step in calls if step < SPEC.train.steps]
        assert 0.02 < len(during_training) / 3 / SPEC.train.steps <= 0.03  # A piece costs a third of a step.
        assert len(set(during_training[12:24])) == 12  # Steps continue between the pieces.
        assert 5 <= len(status_of(node).curve.points) < merge_count_of(node)


async def test_nothing_is_measured_or_stored_unless_the_setting_says_so(autojump_clock):
    async with open_small_world(SPEC, machines=1, seed=1) as world:
        (node,) = await finish(world)
        assert status_of(node).curve is None
        assert not world.machines[0].disk.files_in(FOLDER)
        with pytest.raises(GossamerError, match="no best merge"):
            await node.mode.weights("best")


async def test_best_merge_and_curve_survive_a_power_cut(autojump_clock, monkeypatch):
    use_sample(monkeypatch, overfitting)
    async with measuring_world() as world:
        node = await world.start(0)
        await until(lambda: node.step > 500, seconds=60)
        before, weights = status_of(node).curve, await node.mode.weights("best")
        assert before.rising
        assert abs(before.best.step - BEST_STEP) <= 20
        _, best = await node.mode.recorder.best_weights()

        async def loss_on_all_data(_evaluator, values):
            return 1.0 if values.equal(best) else 7.0

        monkeypatch.setattr(Evaluator, "loss", loss_on_all_data)
        world.power_cut(0)
        await trio.sleep(1)
        (node,) = await finish(world)
        status = status_of(node)
        assert status.curve.points[: len(before.points) - 1] == before.points[:-1]
        assert status.curve.best == before.best
        assert any("use the best merge" in problem for problem in status.problems)
        assert (
            (await node.mode.weights("best")).hash == weights.hash != (await node.mode.weights("anchor")).hash
        )
        merge = node.mode.provenance("best").merge
        assert (merge.height, merge.weights_hash) == (before.best.height, weights.hash.hex())
        assert merge.loss_merged is not None
        assert len(world.machines[0].disk.files_in(FOLDER)) == 1


async def test_a_rise_that_only_the_sample_shows_does_not_decide_the_model(autojump_clock, monkeypatch):
    use_sample(monkeypatch, overfitting)
    async with measuring_world() as world:
        (node,) = await finish(world)
        curve = node.mode.recorder.curve
        assert curve.best.point.loss + 5 < curve.points[-1].loss
        assert curve.final_loss < curve.best.report.loss_merged
        assert chosen_best_of(node.mode) is None


async def test_crash_between_any_two_writes_leaves_a_readable_best_merge(autojump_clock):
    async def inline(work):
        return work()

    async with measuring_world() as world:
        disk, checked = world.machines[0].disk, set()

        def checking(write):
            async def write_and_check(*arguments, **options):
                await write(*arguments, **options)
                if str(arguments[0]).startswith((FOLDER, CURVE_FILE.path)) and (
                    best := (await read_curve(disk)).best
                ):
                    await read_best(disk, best, inline)
                    checked.add(best.point.height)

            return write_and_check

        disk.write_atomic, disk.write_parts, disk.delete = map(
            checking, (disk.write_atomic, disk.write_parts, disk.delete)
        )
        await finish(world)
        assert len(checked) > 3


async def test_full_disk_keeps_the_previous_best_merge_and_says_so(autojump_clock, monkeypatch):
    use_sample(monkeypatch, lambda learner: 10 - learner.step / 100)
    async with measuring_world() as world:
        node, disk = await world.start(0), world.machines[0].disk
        await until(lambda: node.step > 100, seconds=60)
        kept, write_parts = status_of(node).curve.best, disk.write_parts

        async def full(folder, *arguments):
            if folder == FOLDER:
                raise OSError(errno.ENOSPC, "No space left on device")
            await write_parts(folder, *arguments)

        disk.write_parts = full
        await until(lambda: node.step > 300, seconds=60)
        (problem,) = node.problems()
        assert (
            f"No space left on device; free disk space; --which best still uses merge {kept.height}"
            in problem
        )
        await node.mode.weights("best")
        disk.write_parts = write_parts
        await until(lambda: finished([node]), seconds=60)
        assert node.problems() == []
        assert status_of(node).curve.best.step == 800


async def test_damaged_files_are_reported_and_do_not_stop_the_node(autojump_clock):
    async with measuring_world() as world:
        (node,) = await finish(world)
        disk = world.machines[0].disk
        ((path, size),) = await disk.list(FOLDER)
        disk.flip_bit(path, size - 1)
        with pytest.raises(GossamerError, match="cannot read the best merge"):
            await node.mode.weights("best")
        await world.leave(0)
        disk.flip_bit(CURVE_FILE.path, 120)
        (node,) = await finish(world)
        assert status_of(node).curve is None


async def test_new_held_out_data_starts_a_new_curve_from_the_best_merge(autojump_clock, monkeypatch):
    use_sample(monkeypatch, overfitting)
    async with measuring_world() as world:
        node = await world.start(0)
        await until(lambda: node.step > 400, seconds=60)
        best = status_of(node).curve.best
        await world.leave(0)
        use_sample(monkeypatch, lambda _: 7.0, digest=b"other")
        (node,) = await finish(world)
        curve = status_of(node).curve
        assert {point.loss for point in curve.points} == {7.0}
        assert curve.points[0].height == curve.best.height == best.height
        assert not curve.rising


async def test_loss_that_is_not_a_number_counts_as_worse(autojump_clock, monkeypatch):
    use_sample(monkeypatch, lambda learner: 2.0 if learner.step < 300 else float("nan"))
    async with measuring_world() as world:
        (node,) = await finish(world)
        curve = (await read_curve(world.machines[0].disk)).summary()
        assert curve == status_of(node).curve
        assert (curve.rising, curve.best.loss) == (True, 2.0)


async def test_another_precision_of_the_base_starts_a_new_curve(autojump_clock, monkeypatch, log_entries):
    offsets = {"": 0.0, "bf16": 0.0, "nf4": 5.0}
    use_sample(
        monkeypatch, lambda learner: 2 - learner.step / 1000 + offsets[trainer_of(node).base_precision]
    )
    async with measuring_world() as world:
        node = await world.start(0)
        for step, precision in ((200, "bf16"), (420, "nf4")):
            await until(lambda step=step: node.step > step, seconds=60)
            trainer_of(node).base_precision = precision
        await until(lambda: finished([node]), seconds=120)
        curve = status_of(node).curve
    assert all(point.loss > 5 for point in curve.points)
    assert (curve.best.step, curve.rising) == (800, False)
    assert sum("precision has changed" in entry["event"] for entry in log_entries) == 1


async def test_the_write_budget_spaces_out_the_best_merges(autojump_clock, monkeypatch):
    use_sample(monkeypatch, lambda learner: 2 - learner.step / 1000)
    async with measuring_world() as world:
        node = await world.start(0)
        node.write_budget.setting = 3 * 4 * trainer_of(node).layout.total / BEST_MERGES_SHARE
        await until(lambda: finished([node]), seconds=120)
        _initial, *during, _final = status_of(node).curve.points
    assert len(during) == 3
