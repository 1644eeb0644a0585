"""A simulated run whose held-out loss falls and then rises."""

import contextlib

import torch

from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.training.inner.learner import HeldOutSample
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import finished

SPEC_TEXT = """
name = "curve"
init = "shared"
[model]
layers = 1
width = 16
heads = 2
context = 16
[exchange]
every_steps = 40
[schedule]
preset = "every"
[train]
steps = 800
"""
SPEC = parse_run_spec(SPEC_TEXT)
BEST_STEP = 200


def use_sample(monkeypatch, loss_at, *, pieces=1, digest=b"sample"):
    """Make each learner's loss on its sample ``loss_at(learner)``."""

    def sample(learner):
        return HeldOutSample(digest, pieces, [lambda _: torch.tensor([loss_at(learner)])] * pieces)

    monkeypatch.setattr(Quadratic, "held_out_sample", sample)


def overfitting(learner):
    return 1.0 + abs(learner.step - BEST_STEP) / 100


@contextlib.asynccontextmanager
async def measuring_world(spec=SPEC, *, machines=1):
    async with open_small_world(spec, machines=machines, seed=1) as world:
        world.measures = ("start", "merged", "curve")
        yield world


async def finish(world):
    nodes = await world.start_all()
    await until(lambda: finished(nodes), seconds=120)
    return nodes
