"""A small world of real nodes with real keys and quadratic learners, for tests that are not about training.

A quadratic's step is nearly free, while even the smallest language model takes milliseconds.
"""

import contextlib
import random
from collections.abc import AsyncIterator

import trio

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.network import HOME_LINK, open_sim_network
from gossamer.netsim.world.world import SimMachine, World, ed25519_signer
from gossamer.training.spec.run_spec import RunSpec, run_id


@contextlib.asynccontextmanager
async def open_small_world(spec: RunSpec, *, machines: int, seed: int) -> AsyncIterator[World]:
    """Open a world of identical machines on home links, all off. Exiting kills any running node."""
    problem = QuadraticProblem()

    def learner(machine: SimMachine) -> Quadratic:
        part = machine.number % machines + 1, machines
        return Quadratic(spec, problem, run=run_id(spec), peer=machine.peer, part=part)

    async with (
        open_sim_network(random.Random(seed), link=HOME_LINK) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=spec, seed=seed, learners=learner, signer=ed25519_signer)
        for _ in range(machines):
            world.add_machine()
        yield world
        nursery.cancel_scope.cancel()
