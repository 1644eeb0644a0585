"""When a run ends or a member leaves, its progress reaches the global weights without the codec's error."""

import pytest
import torch
import trio
from msgspec.structs import replace

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import global_weights_of, have_one_model, head_record_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import without_snapshots
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.sections import ScheduleSpec
from tests.netsim.checked_world import simulate
from tests.netsim.swarms.adaptive_runs import limit_uplinks
from tests.netsim.waiting import until

PROBLEM = QuadraticProblem(dimension=1 << 15)


def spec_with(steps, preset="adaptive", **outer):
    spec = default_run("closing")
    return replace(
        spec,
        train=replace(spec.train, steps=steps),
        schedule=ScheduleSpec(preset=preset),
        exchange=replace(spec.exchange, every_steps=10),
        outer=replace(spec.outer, momentum=0.0, **outer),
    )


def track_progress(world, *, frozen=slice(0)):
    """Return a list that receives the change that each slice of steps makes. No step changes ``frozen``."""
    changes = []

    class Observer:
        def started(self, machine):
            trainer = trainer_of(machine.node).learner

            def run_slice(honest, steps):
                before = trainer.read()
                report = honest(steps)
                trainer._live[frozen] = before[frozen].numpy()
                changes.append(trainer.read() - before)
                return report

            override(trainer.run_slice, run_slice)
            world.initial = trainer.read()

        def stopped(self, machine, how):
            pass

    world.observers.append(Observer())
    return changes


def error_of(node, world, expected):
    moved = global_weights_of(node) - world.initial
    return ((moved - expected).norm() / expected.norm()).item()


async def finish(nodes):
    await until(lambda: all(node.phase == "finished" for node in nodes), 600)
    assert have_one_model(nodes)


def sizes(refs):
    return tuple(ref.size for ref in refs)


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("preset", ["adaptive", "final-only"])
@pytest.mark.parametrize("snapshots", [True, False])
@pytest.mark.parametrize("leaves", [True, False])
def test_result_of_a_member_alone_is_what_it_trained(preset, snapshots, leaves):
    async def script(world):
        changes = track_progress(world)
        if not snapshots:
            world.machines[0].size_policy = without_snapshots
        [node] = await world.start_all()
        await until(lambda: node.step > 25, 60)
        await (world.leave(0) if leaves else finish([node]))
        assert error_of(node, world, sum(changes)) < 1e-5

    assert simulate(script, machines=1, spec=spec_with(60, preset), problem=PROBLEM, checked=snapshots) == []


@pytest.mark.parametrize("public", [False, True])
def test_single_merge_is_the_mean_of_the_members_progress(public):
    async def script(world):
        changes = track_progress(world)
        nodes = await world.start_all()
        nodes[1].mode.train_alone()  # Both must take the same number of steps.
        await finish(nodes)
        assert error_of(nodes[0], world, sum(changes) / 2) < 1e-5

    spec = spec_with(60, "final-only", variance_correction=False, warmup=0.0)
    assert simulate(script, machines=2, spec=for_strangers(spec) if public else spec, problem=PROBLEM) == []


def test_final_merge_delivers_the_errors_of_all_earlier_ones(monkeypatch):
    monkeypatch.setattr(
        "gossamer.training.outer.robust._weighted", lambda values, _: [(v, 1) for v in values]
    )

    async def script(world):
        changes = track_progress(world)
        await finish(nodes := await world.start_all())
        merger = nodes[0].mode.merger
        assert merger.head_participants == 2 * merger.head_height > 6
        assert error_of(nodes[0], world, sum(changes) / 2) < 1e-5

    spec = spec_with(150, variance_correction=False)
    spec = replace(spec, exchange=replace(spec.exchange, every_steps=30))
    assert simulate(script, machines=2, spec=spec, problem=PROBLEM) == []


def test_values_that_nobody_trains_never_move():
    frozen = slice(0, None, 7)

    async def script(world):
        track_progress(world, frozen=frozen)
        await finish(nodes := await world.start_all())
        result = global_weights_of(nodes[0])
        assert torch.equal(result[frozen], world.initial[frozen])
        assert not torch.equal(result, world.initial)

    assert simulate(script, machines=3, spec=spec_with(80), problem=PROBLEM) == []


@pytest.mark.parametrize("leaving", [[2], [0, 1, 2]])
def test_members_that_leave_keep_nothing_back(leaving):
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(8.3)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                for number in leaving:
                    nursery.start_soon(world.leave, number)
        for mode in (nodes[number].mode for number in leaving):
            torch.testing.assert_close(mode.trainer.read(), mode.merge_host.global_weights)
            assert mode.merge_host.progress.settled == mode.trainer.tokens
        for number in leaving:
            world.switch_on(number)
        await trio.sleep(5)
        await finish([machine.node for machine in world.machines])

    assert simulate(script, machines=3, spec=spec_with(160), problem=PROBLEM) == []


def test_member_without_a_quorum_leaves_with_its_steps_in_its_checkpoint():
    async def script(world):
        node, _ = await world.start_all()
        await trio.sleep(8)
        world.kill(1)
        await trio.sleep(30)
        with trio.fail_after(6):
            await world.leave(0)
        assert node.mode.merge_host.has_unmerged_progress
        restarted = await world.start(0)
        await until(lambda: restarted.step >= node.step, 2)

    assert simulate(script, machines=2, spec=spec_with(2000)) == []


@pytest.mark.parametrize(
    ("uplinks", "precision"), [((400e3, 400e3, 400e3), Precision.FINE), ((2e6, 2e6, 60e3), Precision.USUAL)]
)
def test_slow_links_close_in_fewer_bits_with_every_member(uplinks, precision):
    async def script(world):
        limit_uplinks(world, *uplinks)
        await finish(nodes := await world.start_all())
        record, shape = head_record_of(nodes[0]), nodes[0].mode.merge_host.shape
        assert [sizes(each.inputs) for each in record.contributors] == 3 * [shape.updates_at(precision)]
        assert sizes(record.updates) == shape.updates_at(precision)

    problem = QuadraticProblem(dimension=1 << 18, noise=0.0)
    assert simulate(script, machines=3, spec=spec_with(80), problem=problem) == []
