"""A small world of real nodes with real keys that learn a quadratic: for tests of all but the learning itself.

A step of it costs next to nothing, and one of even the smallest language model some milliseconds.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncIterator

import trio

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.network import HOME_LINK, open_sim_network
from gossamer.netsim.world.world import Machine, World, ed25519_signer
from gossamer.training.spec.run_spec import RunSpec, run_id


@contextlib.asynccontextmanager
async def open_small_world(spec: RunSpec, *, machines: int, seed: int) -> AsyncIterator[World]:
    """Equal machines over home lines, all off. Leaving the block kills what still runs."""
    problem = QuadraticProblem()

    def learner(machine: Machine) -> Quadratic:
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
