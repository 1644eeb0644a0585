"""Simulated swarms that train in one-byte mode."""

import contextlib
import random
from collections.abc import AsyncIterator

import trio

from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import OneByteMode
from gossamer.training.one_byte.learner import OneByteLearner
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id, spec_as_toml
from tests.training.one_byte.synthetic_learner import synthetic_learner

SPEC = parse_run_spec("""
name = "one-byte-world"
init = "shared"
[train]
steps = 400
[one_byte]
step_size = 1e-3
batch_records = 16
batch_s_max = 5
snapshot_records = 0
""")

SNAPPING = parse_run_spec(spec_as_toml(SPEC).replace("snapshot_records = 0", "snapshot_records = 300"))


def learners(spec: RunSpec):
    def build(machine: SimMachine) -> OneByteLearner:
        return synthetic_learner(spec, run_id(spec), machine.peer)

    return build


@contextlib.asynccontextmanager
async def world(
    seed: int, machines: int, spec: RunSpec = SPEC, limits: Limits = DEFAULT_LIMITS
) -> AsyncIterator[World]:
    async with (
        open_sim_network(random.Random(seed), limits=limits) as network,
        trio.open_nursery() as nursery,
    ):
        sim = World(network, nursery, spec=spec, seed=seed, learners=learners(spec))
        for _ in range(machines):
            sim.add_machine()
        yield sim
        nursery.cancel_scope.cancel()


def nodes(world: World) -> list[Node[OneByteMode]]:
    return [machine.node for machine in world.up()]


async def all_finish(world: World, *, within_s: float) -> set[bytes]:
    """Wait until every running node has finished, and return their state hashes."""
    with trio.fail_after(within_s):
        for node in nodes(world):
            await node.mode.wait_finished()
    return {node.mode.learner.digest() for node in nodes(world)}
