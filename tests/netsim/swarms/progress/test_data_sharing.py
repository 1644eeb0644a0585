"""Real nodes divide the data that they have in common, and one with little data does not memorize it."""

from functools import partial

import pytest
import trio

from gossamer.netsim.world.queries import global_weights_of, last_merge_of, settled_tokens_of
from gossamer.node.runtime import NodeOptions
from gossamer.node.status import EMPTY_STATUS
from gossamer.training.data.batches.labelled import LabelledData
from gossamer.training.inner.trainer import Trainer
from tests.netsim.swarms.progress.shared_data_runs import BATCH, SPEC, STEPS, Swarm, data_of


def reading_of(node):
    return node.mode.status(EMPTY_STATUS, []).reading


@pytest.mark.parametrize("speeds", [pytest.param((1, 1, 1, 1), marks=pytest.mark.slow), (1, 1, 0.5, 0.1)])
def test_members_that_start_together_read_disjoint_parts(speeds):
    swarm = Swarm([data_of(round(0.9 * STEPS * BATCH * sum(speeds)))] * 4, speeds)

    async def script(world):
        nodes = await world.start_all()
        await swarm.wait_for(1)
        await trio.sleep(4)  # Heartbeats report what was read.
        return [reading_of(node) for node in nodes]

    readings = swarm.run(script)
    assert min(swarm.coverage(epochs) for epochs in (0.1, 0.5, 1)) >= 0.95
    for reading in readings:
        assert (reading.members, reading.sequences, reading.step_share) == (4, len(swarm.data[0].train), 1)
        assert 1 <= reading.epochs <= len(swarm.seen) / reading.sequences


def test_a_join_a_departure_and_a_restart_do_not_start_over():
    swarm = Swarm([data_of(1400)] * 3)

    async def script(world):
        await world.start(0)
        await world.start(1, bootstrap=0)
        await swarm.wait_for(0.25)
        await world.start(2, bootstrap=0)
        await swarm.wait_for(0.5)
        await world.leave(1)
        await world.leave(2)
        await world.leave(0)
        await world.start(0)
        await world.start(2, bootstrap=0)
        await swarm.wait_for(1)

    swarm.run(script)
    assert swarm.coverage(1) >= 0.95


async def finish(world):
    nodes = await world.start_all()
    for node in nodes:
        await node.mode.wait_finished()
    return nodes, global_weights_of(nodes[0]), trio.current_time(), list(map(reading_of, nodes))


def loss_on(examples, spec, weights):
    data = LabelledData(examples, examples, b"")
    return Trainer.build(spec, data, run=b"", peer="", device="cpu").evaluate(weights)


def test_a_member_with_little_data_neither_memorizes_it_nor_delays_the_others():
    large, small = data_of(20_000), data_of(20, seed=2)
    swarm = Swarm([large, small])
    nodes, weights, time_s, readings = swarm.run(finish)
    independent = Swarm([large, small], spec=SPEC.replace('sampling = "disjoint"', ""))
    _, independent_weights, independent_time_s, _ = independent.run(finish)

    assert loss_on(small.train, swarm.spec, independent_weights) < 0.3
    assert loss_on(small.train, swarm.spec, weights) > 0.6
    assert loss_on(large.held_out, swarm.spec, weights) < loss_on(
        large.held_out, swarm.spec, independent_weights
    )
    assert 3.5 <= readings[1].epochs <= 6
    assert time_s <= independent_time_s + 1
    for node in nodes:
        assert node.step >= STEPS
        assert last_merge_of(node).contributed


def test_a_member_with_little_data_can_ask_to_have_it_learned(monkeypatch):
    monkeypatch.setattr(
        "gossamer.netsim.world.world.NodeOptions", partial(NodeOptions, small_data_epochs=STEPS)
    )
    small = data_of(20, seed=2)
    swarm = Swarm([data_of(20_000), small])
    _, weights, _, readings = swarm.run(finish)
    assert readings[1].step_share == 1
    assert loss_on(small.train, swarm.spec, weights) < 0.4


def test_members_that_all_have_little_data_take_all_their_steps():
    swarm = Swarm([data_of(20), data_of(30, seed=2)], spec=SPEC.replace(f"steps = {STEPS}", "steps = 60"))
    nodes, *_ = swarm.run(finish)
    assert [node.tokens for node in nodes] == [node.step * BATCH for node in nodes]


@pytest.mark.parametrize("every_steps", [STEPS // 4, STEPS])
def test_a_member_that_skips_steps_accepts_weights_far_larger_than_its_own(every_steps):
    spec = SPEC.replace("learning_rate = 0.01", "learning_rate = 0.05")
    spec = spec.replace("every_steps = 20", f"every_steps = {every_steps}")
    nodes, *_ = Swarm([data_of(20_000), data_of(4, seed=2)], spec=spec).run(finish)
    assert [len(last_merge_of(node).contributors) for node in nodes] == [2, 2]
    assert [node.contact.refusals() for node in nodes] == [{}, {}]
    assert settled_tokens_of(nodes[1]) == nodes[1].tokens
