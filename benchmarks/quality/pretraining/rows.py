"""The rows of the benchmark, and how each is measured and stored."""

import sys
from dataclasses import dataclass, field, replace
from pathlib import Path

from blake3 import blake3

from benchmarks.merge.stand_in import MBIT
from benchmarks.quality.pretraining.baselines import TUNING_SEED, Baseline, best_batch_and_rate
from benchmarks.quality.pretraining.jobs import Job, TinyJob
from benchmarks.quality.pretraining.replay import Replay
from benchmarks.quality.pretraining.swarms import ALONE_S, Member, Swarm
from benchmarks.quality.pretraining.timing import Cycle, equip, measure_cycle
from benchmarks.quality.trials import with_overrides
from benchmarks.quality.worth.store import Outcome, Trials
from benchmarks.stored_results import ResultStore, StoredRow
from gossamer.netsim.run.runner import simulating
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.run.worth import with_learning_rate
from gossamer.netsim.world.signer import machine_peer
from gossamer.netsim.world.world import World
from gossamer.node.planning.shared_data import with_shared_data
from gossamer.training.spec.recommended import merge_steps
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

CYCLES = Path(__file__).parents[2] / "results" / "cycles.jsonl"
RATE_OF_FOUR, RATE_OF_SIXTEEN = 0.25, 0.5
"""The tiny members' best powers of two on the tuning seed, relative to the planner's rule for their number of steps."""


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


def stored_cycle(swarm: Swarm, spec: RunSpec) -> Cycle:
    """Look the cycle up, or else measure and store it."""
    conditions = swarm, spec.train, spec.exchange, spec.merge, spec.outer.wire, spec.model_shards
    budget = [spec.schedule] if spec.schedule.traffic_bytes_max else []
    key = blake3(repr((*conditions, *budget)).encode()).hexdigest()
    store = ResultStore(CYCLES, _StoredCycle)
    if (stored := store.get(key)) is None:
        print(f"timing the merges of {len(swarm.members)} nodes", file=sys.stderr, flush=True)
        stored = store.add(_StoredCycle(key=key, cycle=measure_cycle(swarm, spec)))
    return stored.cycle


def _key(conditions: object, spec: RunSpec) -> str:
    return blake3(repr(conditions).encode() + canonical_bytes(spec)).hexdigest()


@dataclass(frozen=True, slots=True)
class Row:
    swarm: Swarm
    job: Job
    rate: float = 1.0
    """A multiple of the job's learning rate."""
    changes: tuple[str, ...] = ()
    shortened: float = 1.0
    """The job has this many times fewer steps than the real one, and the run ends as much sooner."""
    times_own_steps: bool = False
    """True if the cycle is measured with the job's own steps, to compare the replay with whole nodes."""
    on_nodes: bool = False
    """True if whole nodes train the tiny model instead."""
    batch: int = field(default=1, repr=False)
    """A multiple of the job's batch. Stored results identify it by the spec."""

    @property
    def alone_s(self) -> float:
        return self.swarm.alone_s / self.shortened

    def spec(self, seed: int) -> RunSpec:
        member = self.job.spec(seed) if self.batch == 1 else Baseline(self.job, batch=self.batch).spec(seed)
        spec = with_overrides(self.swarm.with_real_merges(member), self.changes)
        return with_learning_rate(spec, self.rate * spec.optimizer.learning_rate)

    def cycle(self) -> Cycle:
        spec = self.swarm.real_spec()
        if self.times_own_steps:
            spec = with_shared_data(self.spec(0), spec.shared_data)  # The stand-in has data for one epoch.
        if self.batch > 1:  # The same time holds fewer steps, which are longer.
            steps = spec.train.steps // self.batch
            every = merge_steps(steps, spec.model_shards)
            spec = with_overrides(spec, [f"train.steps={steps}", f"exchange.every_steps={every}"])
        return stored_cycle(self.swarm, spec)

    def tuned(self, name: str, file: Path) -> Row:
        """Return the row with the batch and the rate that the single machine's search finds for it."""

        def loss_at(batch: float, rate: float) -> float:
            return replace(self, batch=round(batch), rate=rate).outcome(name, TUNING_SEED, file).loss

        batch, rate = best_batch_and_rate(loss_at, self.batch, self.rate)
        return replace(self, batch=round(batch), rate=rate)

    def outcome(self, name: str, seed: int, file: Path) -> Outcome:
        spec = self.spec(seed)
        description = ", ".join(
            [name, f"batch {self.batch}", f"rate {self.rate:g}", *self.changes, f"seed {seed}"]
        )
        if self.on_nodes:
            return Trials(file).outcome(_key(self, spec), description, lambda: self.train_nodes(spec))
        cycle = self.cycle()
        return Trials(file).outcome(_key((self, cycle), spec), description, lambda: self.replay(spec, cycle))

    def replay(self, spec: RunSpec, cycle: Cycle) -> Outcome:
        team = self.job.team(spec, len(self.swarm.members))
        return Replay(replace(self.swarm, alone_s=self.alone_s), cycle, spec, team).run()

    def train_nodes(self, spec: RunSpec) -> Outcome:
        """Raises RuntimeError unless they end with one model."""
        swarm = self.swarm
        peers = [machine_peer(spec.seed, number) for number in range(len(swarm.members))]
        trainers = [TinyJob().trainer(spec, peer) for peer in peers]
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
_CHECKED = Row(
    Swarm((Member(up_mbit=5),) * 8, millions=70, alone_s=ALONE_S / 16), TinyJob(), times_own_steps=True
)
"""Its model is smaller and its run has few steps, so that whole nodes need minutes."""


def _at_real_counts(swarm: Swarm) -> Row:
    rate = RATE_OF_SIXTEEN if len(swarm.members) > 8 else RATE_OF_FOUR
    return Row(swarm, TinyJob(swarm.real_spec().train.steps), rate)


ROWS = {
    "four": _at_real_counts(_FOUR),
    "sixteen": _at_real_counts(_SIXTEEN),
    "unequal": _at_real_counts(Swarm((Member(), Member(6), Member(6)))),
    "public": _at_real_counts(replace(_SIXTEEN, is_public=True)),
    "four-unsharded": _at_real_counts(replace(_FOUR, shards=1)),
    "four-2-bits": _at_real_counts(replace(_FOUR, wire="nf2z")),
    "crowd": _at_real_counts(Swarm(_CROWD, latency_s=0.05, visit_s=4 * 3600.0)),
    # As many rotations as 400 GB leave a week's run: 1.1B parameters with four members, and 1.75B with sixteen.
    "four-budget": _at_real_counts(replace(_FOUR, budget_gb=127)),
    "sixteen-budget": _at_real_counts(replace(_SIXTEEN, budget_gb=83)),
    "check-replay": _CHECKED,
    "check-nodes": replace(_CHECKED, on_nodes=True),
}
