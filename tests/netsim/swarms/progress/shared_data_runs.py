"""A simulated swarm whose members share their data."""

import random

import numpy as np
import torch
import trio

from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import HOME_LINK, open_sim_network
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.training.data.batches.labelled import Examples, LabelledData
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import run_id
from tests.conftest import deterministic_run
from tests.netsim.plain_specs import plain_spec

STEPS, BATCH, INPUTS, CLASSES = 200, 4, 16, 4
SPEC = f"""
name = "sharing"
init = "shared"
[model]
kind = "mlp"
inputs = {INPUTS}
hidden = [64]
classes = {CLASSES}
[data]
source = "npz"
[optimizer]
learning_rate = 0.01
[train]
steps = {STEPS}
batch = {BATCH}
sampling = "disjoint"
[exchange]
every_steps = 20
[schedule]
preset = "every"
[outer]
kind = "nesterov"
rate = 1.0
momentum = 0.3
"""


def examples(count, seed):
    """Return points whose labels are so noisy that only memorizing them gives a low loss."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((count, INPUTS)).astype(np.float32)
    return Examples(x, (x[:, :CLASSES] + rng.standard_normal((count, CLASSES))).argmax(1))


def data_of(count, seed=1):
    return LabelledData.of(examples(count, seed), examples(2000, 0))


class Swarm:
    """One machine for each of ``data``. ``seen`` lists the examples that they train on, in order."""

    def __init__(self, data, speeds=None, spec=SPEC):
        self.spec, self.data, self.seen = plain_spec(spec), data, []
        self.speeds = speeds or [1] * len(data)

    def _trainer(self, machine):
        data = self.data[machine.number]
        trainer = Trainer.build(self.spec, data, run=run_id(self.spec), peer=machine.peer, device="cpu")
        batch_of = trainer.task.batch_of

        def record(numbers):
            self.seen += (numbers % len(data.train)).tolist()
            return batch_of(numbers)

        trainer.task.batch_of = record
        return trainer

    def run(self, script, seed=0):
        async def main():
            async with (
                open_sim_network(random.Random(seed), link=HOME_LINK) as network,
                trio.open_nursery() as nursery,
            ):
                world = World(network, nursery, spec=self.spec, seed=seed, learners=self._trainer)
                for speed in self.speeds:
                    world.add_machine(costs=Costs(step_s=0.1 / speed))
                with trio.fail_after(600):
                    result = await script(world)
                nursery.cancel_scope.cancel()
            return result

        torch.set_num_threads(1)
        with deterministic_run(seed), fast_sleep():
            return trio.run(main, clock=SimClock())

    def coverage(self, epochs):
        """Return the share of distinct examples among the first ``epochs`` of reads, for at most one epoch."""
        count = round(epochs * len(self.data[0].train))
        assert len(self.seen) >= count
        return len(set(self.seen[:count])) / count

    async def wait_for(self, epochs):
        while len(self.seen) < epochs * len(self.data[0].train):
            await trio.sleep(0.1)
