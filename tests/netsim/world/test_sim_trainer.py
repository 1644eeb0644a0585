"""The simulated trainer pauses as a real one does."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.node.costs import Costs
from gossamer.training.spec.run_spec import RunSpec, run_id


class SleepingCompute:
    async def run(self, job, *, worker, cost_s):
        await trio.sleep(cost_s)
        return job()


@pytest.mark.parametrize("is_paused", [True, False])
async def test_a_pause_interrupts_a_step_of_several_batches(is_paused, autojump_clock):
    spec = RunSpec(name="long-steps")
    spec = replace(spec, train=replace(spec.train, accumulate=4))
    learner = Quadratic(spec, QuadraticProblem(), run=run_id(spec), peer="ada", part=None)
    trainer = SimTrainer(learner, SleepingCompute(), Costs(step_s=4.0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trainer.advance, 1, 1)
        await trio.sleep(1.5)
        if is_paused:
            await trainer.pause()
    assert trainer.step == (0 if is_paused else 1)
