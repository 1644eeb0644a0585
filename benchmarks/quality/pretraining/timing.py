"""Measure when production nodes contribute to merges and adopt them, at real size in the simulator.

The result is one *cycle* that a replay can repeat: a few rotations, or the time from one member's departure to the
next one's.
"""

import random
import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import torch
import trio

from benchmarks.merge.real_size.cases import DOWN_MBIT
from benchmarks.merge.real_size.swarm import SAMPLE_S, node_of, until
from benchmarks.merge.stand_in import MBIT, PROBLEM, PooledQuadratic
from benchmarks.quality.pretraining.swarms import Member, Swarm
from gossamer.common.size_policy import Scale
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.learners.quadratic import MUON_BYTES
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.gathering import know_each_other, starting_together
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.patching import replace_method
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.training.outer.state import merge_partitions
from gossamer.training.spec.run_spec import RunSpec, run_id

VALUES = 1 << 17
"""A stand-in of this size gets all partitions of the real model."""
SETTLING_MERGES = 2
"""Members need these and one rotation to measure their uplinks and to agree on an interval."""
ROTATIONS = 3
TIMEOUT_S = 3600.0


class Input(msgspec.Struct, frozen=True, array_like=True):
    member: int
    encoded_s: float
    tokens: int


class TimedMerge(msgspec.Struct, frozen=True, array_like=True):
    shards: list[int]
    inputs: list[Input]
    adopted_s: list[float]
    """For each member."""


class Cycle(msgspec.Struct, frozen=True, kw_only=True):
    """Times count from the start of the cycle."""

    duration_s: float
    merges: list[TimedMerge]
    busy_share: float
    """The steps that members took, as a share of those that fit into the time for which they were there."""
    away_s: float
    """The time from the last member's departure, at the start, until its successor trains."""
    sent_bytes_per_s: float
    """The mean over the members."""

    @property
    def interval_s(self) -> float:
        return self.duration_s / len(self.merges)

    @property
    def delay_s(self) -> float:
        """The median time from a contribution to its adoption."""
        return statistics.median(
            merge.adopted_s[each.member] - each.encoded_s for merge in self.merges for each in merge.inputs
        )

    def stretched(self, factor: int) -> Cycle:
        """Return the cycle for steps that take ``factor`` times as long, with as many of them between two merges."""
        merges = [
            TimedMerge(
                merge.shards,
                [Input(each.member, factor * each.encoded_s, each.tokens) for each in merge.inputs],
                [factor * at_s for at_s in merge.adopted_s],
            )
            for merge in self.merges
        ]
        return Cycle(
            duration_s=factor * self.duration_s,
            merges=merges,
            busy_share=self.busy_share,
            away_s=factor * self.away_s,
            sent_bytes_per_s=self.sent_bytes_per_s / factor,
        )


def measure_cycle(swarm: Swarm, spec: RunSpec) -> Cycle:
    """Raises TooSlowError if the merges stall."""
    with torch.inference_mode(), simulating(0):
        return trio.run(_measure, swarm, spec, clock=SimClock())


async def _measure(swarm: Swarm, spec: RunSpec) -> Cycle:
    def learner(machine: SimMachine) -> PooledQuadratic:
        stand_in = _stand_in(spec, machine.peer)
        stand_in.read_data(machine.peer)
        return stand_in

    link = LinkModel(latency_s=swarm.latency_s)
    async with open_sim_network(random.Random(0), link=link) as network, trio.open_nursery() as nursery:
        scale = Scale(swarm.millions * 10**6, VALUES)
        world = World(network, nursery, spec=spec, seed=0, learners=learner, scale=scale)
        cycle = await _Recorder(swarm, world).run()
        nursery.cancel_scope.cancel()
    return cycle


def equip(world: World, machine: SimMachine, member: Member) -> None:
    machine.runs_ahead = True
    world.network.set_bandwidth(
        machine.peer, up_bytes_per_s=member.up_mbit * MBIT, down_bytes_per_s=DOWN_MBIT * MBIT
    )


def _stand_in(spec: RunSpec, peer: str) -> PooledQuadratic:
    problem = replace(PROBLEM, dimension=VALUES, optimizer_bytes=MUON_BYTES)
    return PooledQuadratic(spec, problem, run=run_id(spec), peer=peer, part=None)


class _Recorder:
    def __init__(self, swarm: Swarm, world: World) -> None:
        self._swarm = swarm
        self._world = world
        self._partitions = merge_partitions(_stand_in(world.spec, "").layout, world.spec, world.scale)
        self._step_s = swarm.alone_s / world.spec.train.steps
        self._member_of: dict[str, int] = {}
        self._encoded_s: dict[BlobRef, float] = {}
        self._records: dict[int, MergeRecord] = {}
        self._adopted_s: list[dict[int, float]] = [{} for _ in swarm.members]
        """For each member, by height."""
        self._adopted = trio.Event()
        self._nodes: list[Any] = []

    async def run(self) -> Cycle:
        await self._start_together()
        rotation = len(self._partitions.shards)
        first = SETTLING_MERGES + rotation
        await self._reach(first)
        began_s = trio.current_time()
        steps, sent = self._totals()
        away_s = await self._replace_last_member() if self._swarm.visit_s else 0.0
        rotations = max(ROTATIONS, (max(self._records) - first) // rotation + 1)
        last = first + rotations * rotation
        await self._reach(last)
        duration_s = trio.current_time() - began_s
        steps_after, sent_after = self._totals()
        await self._until(lambda: all(max(times, default=0) >= last for times in self._adopted_s))
        machine_s = self._swarm.machines * duration_s - away_s / self._swarm.members[-1].slowdown
        return Cycle(
            duration_s=duration_s,
            merges=[self._timed(height + 1, began_s) for height in range(first, last)],
            busy_share=min(1.0, (steps_after - steps) * self._step_s / machine_s),
            away_s=away_s,
            sent_bytes_per_s=(sent_after - sent) / len(self._swarm.members) / duration_s,
        )

    async def _start_together(self) -> None:
        async with starting_together(self._world, timeout_s=TIMEOUT_S, poll_s=SAMPLE_S):
            for member in range(len(self._swarm.members)):
                await self._start(member)
        if not know_each_other(self._nodes):
            raise trio.TooSlowError

    async def _replace_last_member(self) -> float:
        """Return the time for which nobody trains in its place, when the next departure is due."""
        began_s = trio.current_time()
        member = len(self._swarm.members) - 1
        await self._world.leave(member)
        await self._start(member)
        await self._until(lambda: self._nodes[-1].step > 0)
        away_s = trio.current_time() - began_s
        await trio.sleep_until(began_s + self._swarm.visit_s / len(self._swarm.members))
        return away_s

    async def _start(self, member: int) -> None:
        world = self._world
        hardware = self._swarm.members[member]
        costs = Costs.of_model(
            world.scale.model_values,
            step_s=self._step_s * hardware.slowdown,
            partitions=len(self._partitions),
        )
        machine = world.add_machine(costs=costs)
        equip(world, machine, hardware)
        await world.switch_on(machine.number, bootstrap=[each.number for each in world.up()]).wait()
        self._member_of[machine.peer] = member
        self._nodes.append(node := node_of(machine))
        self._watch(node.mode.merge_host, member)

    def _watch(self, host: Any, member: int) -> None:
        offer = host.values.offer
        move_to = host.live.move_to

        async def timed_offer(_: object, *arguments: Any, **options: Any) -> Sequence[BlobRef]:
            now_s = trio.current_time()
            inputs = await offer(*arguments, **options)
            for ref in inputs:
                self._encoded_s.setdefault(ref, now_s)
            return inputs

        async def timed_move(_: object, record: MergeRecord, *arguments: Any, **options: Any) -> None:
            await move_to(record, *arguments, **options)
            self._records[record.height] = record
            self._adopted_s[member][record.height] = trio.current_time()
            self._adopted.set()

        replace_method(offer, timed_offer)
        replace_method(move_to, timed_move)

    async def _reach(self, height: int) -> None:
        while height not in self._records:
            self._adopted = trio.Event()
            with trio.fail_after(TIMEOUT_S):
                await self._adopted.wait()

    async def _until(self, condition: Any) -> None:
        if not await until(condition, TIMEOUT_S):
            raise trio.TooSlowError

    def _totals(self) -> tuple[int, int]:
        steps = sum(node.step - node.mode.trainer.idle_steps for node in self._nodes)
        return steps, sum(machine.bytes_sent for machine in self._world.machines)

    def _timed(self, height: int, began_s: float) -> TimedMerge:
        record = self._records[height]
        inputs = [
            Input(
                self._member_of[each.peer], round(self._encoded_s[each.inputs[0]] - began_s, 2), each.weight
            )
            for each in record.contributors
        ]
        adopted_s = [min(at_s for at, at_s in times.items() if at >= height) for times in self._adopted_s]
        shards = [at for at, shard in enumerate(self._partitions.shards) if shard[0] in record.moved]
        return TimedMerge(shards, inputs, [round(at_s - began_s, 2) for at_s in adopted_s])
