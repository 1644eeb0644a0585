"""A majority of members can end a run early, and a minority cannot."""

import pytest
import trio
from msgspec import UNSET

from gossamer.netsim.world.trainer import trainer_of
from gossamer.training.spec.run_spec import SpecError, parse_run_spec
from tests.netsim.swarms.node_status import status_of
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished, global_weights_by_node
from tests.node.weights.overfitting_runs import (
    BEST_STEP,
    SPEC_TEXT,
    measuring_world,
    overfitting,
    use_sample,
)

PATIENCE = 200


def patient_spec(preset="every"):
    return parse_run_spec(SPEC_TEXT.replace('"every"', repr(preset)) + f"patience = {PATIENCE}\n")


async def start_with_overfitting(world, monkeypatch, count):
    """Start all machines. The held-out loss rises on the first ``count`` of them."""

    def loss_at(learner):
        rising = any(
            machine.node and trainer_of(machine.node).learner is learner for machine in world.machines[:count]
        )
        return overfitting(learner) if rising else 10 - learner.step / 1000

    use_sample(monkeypatch, loss_at)
    return await world.start_all()


@pytest.mark.parametrize(
    ("preset", "machines", "rising"), [("every", 3, 2), ("adaptive", 3, 2), ("adaptive", 1, 1)]
)
async def test_majority_ends_the_run_for_all(autojump_clock, monkeypatch, preset, machines, rising):
    async with measuring_world(patient_spec(preset), machines=machines) as world:
        nodes = await start_with_overfitting(world, monkeypatch, rising)
        await until(lambda: finished(nodes), seconds=60)
        assert len(global_weights_by_node(nodes)) == 1
        for status in map(status_of, nodes):
            assert BEST_STEP + PATIENCE - 20 <= status.step < 600
            assert len(status.last_merge.contributors) == machines
            assert f"has not improved for {PATIENCE} steps" in status.stop_reason
        for number in range(machines):
            await world.leave(number)
        again = await world.start(machines - 1)
        await until(lambda: finished([again]), seconds=60)
        assert status_of(again).stop_reason == status.stop_reason


@pytest.mark.parametrize(("preset", "machines"), [("every", 2), ("adaptive", 3)])
async def test_one_member_cannot_end_the_run(autojump_clock, monkeypatch, preset, machines):
    async with measuring_world(patient_spec(preset), machines=machines) as world:
        nodes = await start_with_overfitting(world, monkeypatch, 1)
        await until(lambda: nodes[1].heartbeat_of(nodes[0].contact.local) is not None, seconds=60)
        await until(lambda: nodes[1].heartbeat_of(nodes[0].contact.local).stop_or_idle is True, seconds=60)
        await until(lambda: finished(nodes), seconds=60)
        assert all(node.step >= 780 and not status_of(node).stop_reason for node in nodes)


async def test_member_that_sees_no_others_is_no_majority(autojump_clock, monkeypatch):
    async with measuring_world(patient_spec(), machines=3) as world:
        node, *_ = await start_with_overfitting(world, monkeypatch, 1)
        await until(lambda: node.heartbeat_of(node.contact.local) is not None, seconds=60)
        await until(lambda: node.heartbeat_of(node.contact.local).stop_or_idle is True, seconds=60)
        world.kill(1)
        world.kill(2)
        await until(lambda: not node.contact.members.alive(trio.current_time()), seconds=60)
        await trio.sleep(5)
        assert not status_of(node).stop_reason


async def test_run_without_patience_never_votes(autojump_clock, monkeypatch):
    async with measuring_world() as world:
        (node,) = await start_with_overfitting(world, monkeypatch, 1)
        await until(lambda: finished([node]), seconds=60)
        assert node.step == 800
        assert node.heartbeat_of(node.contact.local).stop_or_idle is UNSET


@pytest.mark.parametrize(
    "section", ["[one_byte]", '[schedule]\npreset = "custom"\nphases = [{ until = 1.0, merges = 0 }]']
)
def test_patience_needs_a_final_merge(section):
    with pytest.raises(SpecError, match=r"train\.patience"):
        parse_run_spec(f'name = "a"\ninit = "shared"\n[train]\npatience = 5\n{section}\n')
