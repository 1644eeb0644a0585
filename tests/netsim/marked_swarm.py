"""A checked swarm whose steps leave marks in every partition, so that tests can count them in the weights."""

import random
from dataclasses import dataclass

import trio

from gossamer.netsim import checkers
from gossamer.netsim.learners.quadratic import MarkingQuadratic, QuadraticProblem, quadratic_marks
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.marks import MarkRegistry
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import World, without_snapshots
from gossamer.node.costs import Costs
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.conftest import deterministic_run

FOUR_SHARDS = "outer.shards = 4"


@dataclass
class MarkedSwarm:
    world: World
    registry: MarkRegistry

    def node(self, number):
        return self.world.machines[number].node

    def taken(self, number):
        return self.registry.taken_by(number).sum()

    def steps_in(self, weights, number):
        """Count the steps of a machine that are in all partitions of ``weights``."""
        return (self.registry.taken_by(number) & self.registry.found_in(weights)).sum()

    async def merges(self, count):
        merges = self.node(0).mode.merges
        await merges.wait_reported(merges.last.height + count)


def simulate_marked(
    script,
    keys="",
    *,
    step_s=(1.0, 1.0, 1.0),
    every_steps=8,
    dimension=16384,
    is_large=False,
    prepare=lambda world: None,
):
    """Run ``script(swarm)`` after the first merge, and ``prepare(world)`` before it. ``keys`` extend the spec."""
    spec = parse_run_spec(
        f'name = "unmerged"\nexchange.every_steps = {every_steps}\nouter.momentum = 0.0\n{keys}'
    )
    problem = QuadraticProblem(dimension=dimension, heterogeneity=0.3, learning_rate=1e-4)
    registry = quadratic_marks(1536, spec, dimension)
    failures = []

    def learner(machine):
        part = machine.number + 1, len(step_s)
        return MarkingQuadratic(spec, problem, registry, run=run_id(spec), peer=machine.peer, part=part)

    async def main():
        async with (
            open_sim_network(random.Random(0), link=LinkModel()) as network,
            trio.open_nursery() as nursery,
        ):
            world = World(network, nursery, spec=spec, seed=0, learners=learner)
            world.observers += checkers.build(world, lambda *failure: failures.append(failure), registry)
            for seconds in step_s:
                machine = world.add_machine(costs=Costs(step_s=seconds))
                if is_large:
                    machine.runs_ahead = True
                    machine.size_policy = without_snapshots
            await world.start_all()
            prepare(world)
            await world.machines[0].node.mode.merges.wait_reported(1)
            with trio.fail_after(600):
                await script(MarkedSwarm(world, registry))
            nursery.cancel_scope.cancel()

    with deterministic_run(0), fast_sleep():
        trio.run(main, clock=SimClock())
    assert not failures, failures
