"""Simulated runs on poor links, and measures of the work that they merge."""

import dataclasses
import math

import trio
from msgspec.structs import replace

from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.queries import discarded_tokens_of, head_record_of, height_of
from gossamer.netsim.world.world import World
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from tests.netsim.checked_world import simulate

STEP_S = 0.5
PROBLEM = QuadraticProblem(dimension=1 << 16, noise=4.0, curvature_spread=1.0, learning_rate=2e-5)
"""A contribution has 17 kB."""


def tuning(steps=2000):
    model = HuggingFaceSpec(name="some/model", context=512, lora=LoraSpec())
    spec = fine_tuning_run("links", model=model, source="jsonl", parameters=10**8, accelerated=True)
    return replace(spec, train=replace(spec.train, steps=steps))


def run(script, spec=None, machines=4, problem=PROBLEM, **options):
    async def without_evaluations(world: World) -> None:
        for machine in world.machines:
            machine.costs = dataclasses.replace(machine.costs, evaluate_s=0.0)
        await script(world)

    spec = spec or tuning()
    assert (
        simulate(without_evaluations, spec=spec, machines=machines, problem=problem, step_s=STEP_S, **options)
        == []
    )


async def merges_during(node, seconds, *, count_max=math.inf):
    """Return the records that become the head of ``node`` in that time, or the first ``count_max`` of them."""
    records, first = {}, height_of(node)
    with trio.move_on_after(seconds):
        while len(records.keys() - {first}) < count_max:
            await node.mode.merge_chain().extended.wait()
            records[height_of(node)] = head_record_of(node)
    return [record for height, record in records.items() if height > first]


def lost_tokens(nodes):
    return sum(discarded_tokens_of(node).total() for node in nodes)
