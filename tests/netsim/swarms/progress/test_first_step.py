"""A member that trains adapters measures only the curve's sample before its first step."""

import random

import pytest
import trio

from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.training.inner import evaluation
from tests.devices.runs import make_run


async def test_only_the_sample_is_measured_before_the_first_step(tmp_path, monkeypatch, autojump_clock):
    run = await trio.to_thread.run_sync(make_run, tmp_path)
    trainer, steps = run.trainer("cpu"), []
    initial = [piece(None) for piece in trainer.held_out_sample().pieces]

    def logit_chunks(*arguments, plain=evaluation.logit_chunks):
        steps.append(trainer.step)
        return plain(*arguments)

    monkeypatch.setattr(evaluation, "logit_chunks", logit_chunks)
    async with (
        open_sim_network(random.Random(1), link=LinkModel()) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=run.spec, seed=1, learners=lambda _: trainer)
        world.measures = ("start", "own", "merged", "curve")
        world.add_machine().costs = Costs(step_s=5.0)
        (node,) = await world.start_all()
        with trio.fail_after(1200):
            await node.mode.wait_finished()
        first, *_, last = node.mode.recorder.curve.points
        merge = node.mode.merges.last
        nursery.cancel_scope.cancel()
    assert steps.count(0) == len(initial)
    assert (first.step, first.loss) == (
        0,
        pytest.approx(float(sum(map(sum, initial))) / sum(map(len, initial))),
    )
    assert last.loss < first.loss
    assert merge.loss_before is None is not merge.loss_merged, "a lone member's weights are measured once"
