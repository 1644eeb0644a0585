"""Trains production nodes in the simulator, on slow links that are split for a third of the steps."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio
from torch import Tensor

from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import World, ed25519_signer
from gossamer.node.costs import Costs
from gossamer.training.spec.run_spec import RunSpec

LATENCY_S = 0.1
ASSEMBLY_S_MAX, RUN_S_MAX = 120.0, 1800.0


@dataclass(frozen=True, slots=True)
class SwarmOutcome:
    weights: dict[str, Tensor]
    """What the founder would export. If the run does not finish within RUN_S_MAX, these are its own weights."""
    hashes_equal: bool
    time_s: float
    """From the first step until every node has finished."""
    bytes_sent: int
    """By all nodes together, including heartbeats, signatures and framing."""
    probes: int
    merges: int


def train_swarm(spec: RunSpec, learners: Sequence[Any], *, bits_per_s: float, step_s: float) -> SwarmOutcome:
    with deterministic_scheduling(spec.seed):
        return trio.run(_train, spec, learners, bits_per_s / 8, step_s, clock=SimClock())


async def _train(spec: RunSpec, learners: Sequence[Any], bytes_per_s: float, step_s: float) -> SwarmOutcome:
    async with (
        open_sim_network(random.Random(spec.seed), link=LinkModel(latency_s=LATENCY_S)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(
            network,
            nursery,
            spec=spec,
            seed=spec.seed,
            learners=lambda each: learners[each.number],
            signer=ed25519_signer,
        )
        world.measures = ()
        for _ in learners:
            machine = world.add_machine(costs=Costs(step_s=step_s, evaluate_s=0.0))
            network.set_bandwidth(machine.peer, up_bytes_per_s=bytes_per_s, down_bytes_per_s=bytes_per_s)
        async with starting_together(world, timeout_s=ASSEMBLY_S_MAX, poll_s=1.0):
            nodes = await world.start_all()
        began_s = trio.current_time()
        await _split(world, spec.train.steps * step_s / 3)
        with trio.move_on_after(RUN_S_MAX) as waiting:
            for node in (*nodes, *nodes):  # A node that has finished may still receive what a later one made.
                await node.mode.wait_finished()
        time_s = trio.current_time() - began_s
        which = "live" if waiting.cancelled_caught else "anchor"
        weights, chain = [await node.mode.weights(which) for node in nodes], nodes[0].mode.merge_chain()
        outcome = SwarmOutcome(
            weights=weights[0].tensors,
            hashes_equal=len({each.hash for each in weights}) == 1,
            time_s=time_s,
            bytes_sent=sum(machine.bytes_sent for machine in world.machines),
            probes=0 if chain else nodes[0].mode.logs.probes,
            merges=chain.head_record.record.height if chain and chain.head_record else 0,
        )
        nursery.cancel_scope.cancel()
    return outcome


async def _split(world: World, third_s: float) -> None:
    peers = [machine.peer for machine in world.machines]
    await trio.sleep(third_s)
    world.network.cut(peers[: len(peers) // 2], peers[len(peers) // 2 :])
    await trio.sleep(third_s)
    world.network.heal()
