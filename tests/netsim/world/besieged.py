"""A simulated world of honest nodes, to which tests add attackers."""

import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable

import trio

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.world import LearnerFactory, SimMachine, World
from gossamer.node.costs import Costs
from gossamer.training.spec.run_spec import RunSpec, run_id
from tests.conftest import deterministic_run
from tests.netsim.plain_specs import plain_spec

HONEST = 4
COSTS = Costs(step_s=0.2)

SPEC = plain_spec("""
name = "besieged"
[train]
steps = 60
[exchange]
every_steps = 5
fragments = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 3 }]
[merge]
replicas = 2
wait_s_max = 20
period_s = 10
""")


def quadratics(spec: RunSpec) -> LearnerFactory:
    # All machines share one optimum. Otherwise a fifth member would shift the mean even without attacking.
    problem = QuadraticProblem(heterogeneity=0.0, learning_rate=0.3, noise=0.1)

    def build(machine: SimMachine) -> Quadratic:
        return Quadratic(
            spec, problem, run=run_id(spec), peer=machine.peer, part=(machine.number + 1, HONEST)
        )

    return build


@contextlib.asynccontextmanager
async def besieged_world(seed: int, spec: RunSpec = SPEC) -> AsyncIterator[World]:
    """Open a world of honest machines, all off."""
    async with open_sim_network(random.Random(seed)) as network, trio.open_nursery() as nursery:
        world = World(network, nursery, spec=spec, seed=seed, learners=quadratics(spec))
        for _ in range(HONEST):
            world.add_machine(costs=COSTS)
        yield world
        nursery.cancel_scope.cancel()


def simulated(main: Callable[..., Awaitable[None]], seed: int, *args: object) -> None:
    """Run ``main`` deterministically in virtual time."""
    with deterministic_run(seed), fast_sleep():
        trio.run(main, seed, *args, clock=SimClock())
