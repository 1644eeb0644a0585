"""The rows of the benchmark, and how each is measured and stored."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path

from blake3 import blake3

from benchmarks.merge.stand_in import MBIT
from benchmarks.quality.pretraining.baselines import trainer_of
from benchmarks.quality.pretraining.replay import Replay
from benchmarks.quality.pretraining.swarms import ALONE_S, Member, Swarm
from benchmarks.quality.pretraining.timing import Cycle, equip, measure_cycle
from benchmarks.quality.pretraining.workload import TINY, WIDE, Llama
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.netsim.world.world import World
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes


class _StoredCycle(StoredRow, frozen=True, kw_only=True):
    cycle: Cycle


@dataclass(frozen=True, slots=True)
class _AsTimed:
    """A script that gives whole nodes the machines on which a cycle is measured."""

    swarm: Swarm

    def prepare(self, world: World) -> None:
        for machine, member in zip(world.machines, self.swarm.members, strict=True):
            equip(world, machine, member)

    async def run(self, world: World) -> None:
        """Nothing changes during the run."""


def stored_cycle(swarm: Swarm, spec: RunSpec, file: Path) -> Cycle:
    """Look the cycle up in ``file``, or else measure and store it."""
    conditions = swarm, spec.train, spec.exchange, spec.merge, spec.outer.wire, spec.model_shards
    budget = [spec.schedule] if spec.schedule.traffic_bytes_max else []
    key = blake3(repr((*conditions, *budget)).encode()).hexdigest()
    store = ResultStore(file, _StoredCycle)
    if (stored := store.get(key)) is None:
        print(f"timing the merges of {len(swarm.members)} nodes", file=sys.stderr, flush=True)
        stored = store.add(_StoredCycle(key=key, cycle=measure_cycle(swarm, spec)))
    return stored.cycle


def _key(conditions: object, spec: RunSpec) -> str:
    return blake3(repr(conditions).encode() + canonical_bytes(spec)).hexdigest()


@dataclass(frozen=True, slots=True)
class Row:
    swarm: Swarm
    model: Llama = TINY
    changes: tuple[str, ...] = ()
    is_continued: bool = False
    has_own_data: bool = False
    """True if each member reads another part of the code."""
    times_tiny_steps: bool = False
    """True if the cycle is measured with the tiny model's steps, to compare the replay with whole nodes."""
    on_nodes: bool = False
    """True if whole nodes train the tiny model instead."""

    def spec(self, seed: int) -> RunSpec:
        return self.swarm.tiny_spec(seed, self.changes, model=self.model, is_continued=self.is_continued)

    def cycle(self, file: Path) -> Cycle:
        spec = self.swarm.real_spec()
        if self.times_tiny_steps:
            spec = with_shared_data(self.spec(0), spec.shared_data)  # The stand-in has data for one epoch.
        return stored_cycle(self.swarm, spec, file)

    def outcome(self, name: str, seed: int, file: Path) -> Outcome:
        spec = self.spec(seed)
        description = ", ".join([name, f"recipe {spec.recipe}", *self.changes, f"seed {seed}"])
        if self.on_nodes:
            return Trials(file).outcome(_key(self, spec), description, lambda: self.train_nodes(spec))
        cycle = self.cycle(file)
        return Trials(file).outcome(_key((self, cycle), spec), description, lambda: self.replay(spec, cycle))

    def replay(self, spec: RunSpec, cycle: Cycle) -> Outcome:
        count = len(self.swarm.members)
        trainers = [trainer_of(spec, self.model, is_continued=self.is_continued) for _ in range(count)]
        for number, trainer in enumerate(trainers):
            if self.has_own_data:
                own = trainer_of(spec, self.model, is_continued=self.is_continued, part=(number, count))
                trainer.task.batch_of = own.task.batch_of
                trainer.reader = own.reader
            else:
                trainer.reader = trainers[0].reader  # No two members then read the same sequence.
        return Replay(self.swarm, cycle, trainers).run()

    def train_nodes(self, spec: RunSpec) -> Outcome:
        """Raises RuntimeError unless they end with one model."""
        swarm = self.swarm
        peers = [machine_peer(spec.seed, number) for number in range(len(swarm.members))]
        trainers = [trainer_of(spec, self.model, is_continued=self.is_continued, peer=peer) for peer in peers]
        with simulating(spec.seed):
            result = train_swarm(
                spec,
                trainers,
                LinkSpec(swarm.members[0].up_mbit * MBIT, swarm.latency_s),
                seed=spec.seed,
                step_s=[swarm.alone_s / spec.train.steps * each.slowdown for each in swarm.members],
                script=_AsTimed(swarm),
                model_values=swarm.millions * 10**6,
            )
        if not result.together:
            raise RuntimeError("the nodes did not end with one model that all members contributed to")
        return Outcome(
            loss=result.loss,
            time_s=result.time_s,
            merges=result.merges,
            bytes_per_member=result.bytes_per_node,
        )


_FOUR = Swarm((Member(),) * 4)
_SIXTEEN = Swarm((Member(),) * 16)
_CROWD = (Member(1, 50), Member(1, 20), Member(2, 5), Member(3, 30), Member(6, 10), Member(2, 20))
_CHECKED = Row(Swarm((Member(up_mbit=5),) * 8, millions=70, alone_s=ALONE_S / 16), times_tiny_steps=True)
"""Its model is smaller and its run shorter, so that whole nodes need minutes."""
_WEEK = replace(_FOUR, millions=1100, alone_s=ALONE_S * (1100 / _FOUR.millions) ** 2)
"""A model that takes four members a week."""

ROWS = {
    "two": Row(Swarm((Member(),) * 2)),
    "four": Row(_FOUR),
    "sixteen": Row(_SIXTEEN),
    "unequal": Row(Swarm((Member(), Member(6), Member(6)))),
    "public": Row(replace(_SIXTEEN, is_public=True)),
    "crowd": Row(Swarm(_CROWD, latency_s=0.05, visit_s=4 * 3600.0)),
    "limited": Row(replace(_FOUR, bytes_per_day=40e9)),
    "week-four": Row(_WEEK),
    "week-four-budget": Row(replace(_WEEK, budget_gb=400)),
    # As many rotations as 400 GB give the 1.75B model that takes sixteen members a week, which is slow to simulate.
    "sixteen-budget": Row(replace(_SIXTEEN, budget_gb=83)),
    "wide": Row(_SIXTEEN, WIDE),
    "own-data": Row(_FOUR, has_own_data=True),
    "rare-merges": Row(replace(_CHECKED.swarm, alone_s=ALONE_S / 64), times_tiny_steps=True),
    "full": Row(_FOUR, is_continued=True),
    "check-replay": _CHECKED,
    "check-nodes": replace(_CHECKED, on_nodes=True),
}
