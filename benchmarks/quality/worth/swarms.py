"""Runs a row of the table: production nodes in the simulator, each with the whole data set."""

from collections.abc import Sequence
from functools import partial

import msgspec

from benchmarks.quality.trials import LATENCY_S, LINK_BITS_PER_S, with_overrides
from benchmarks.quality.worth.rows import Row
from benchmarks.quality.worth.store import Outcome, Trials, trial_key
from benchmarks.quality.worth.workloads import miniature, miniature_spec, task_of, trainer_of
from benchmarks.stored_results import probe_digest
from gossamer.netsim.run.trained_swarm import LinkSpec, train_swarm
from gossamer.netsim.world.signer import machine_peer
from gossamer.training.spec.run_spec import RunSpec


def stored_outcome(row: Row, seed: int, trials: Trials, changes: Sequence[str] = ()) -> Outcome:
    spec = with_overrides(row.spec(seed), changes)
    key = trial_key(row.workload, spec, row.speeds, row.step_s, row.merged_values, _probe_digest(row))
    return trials.outcome(key, f"{row.name}, seed {seed}", partial(train, row, spec))


def train(row: Row, spec: RunSpec) -> Outcome:
    """Train the row's swarm. Raises RuntimeError unless it ends with one model."""
    peers = [machine_peer(spec.seed, number) for number in range(len(row.speeds))]
    tasks = [task_of(row.workload, spec, seed=f"{spec.seed}/{peer}".encode()) for peer in peers]
    trainers = [
        trainer_of(row.workload, spec, task, peer=peer) for task, peer in zip(tasks, peers, strict=True)
    ]
    result = train_swarm(
        spec,
        trainers,
        LinkSpec(LINK_BITS_PER_S / 8, LATENCY_S),
        seed=spec.seed,
        step_s=[row.step_s * spec.train.batch / row.workload.batch / speed for speed in row.speeds],
        model_values=row.merged_values,
    )
    if not result.together:
        raise RuntimeError(f"{row.name} did not end with one model that all members contributed to")
    return Outcome(
        loss=result.loss, time_s=result.time_s, merges=result.merges, bytes_per_member=result.bytes_per_node
    )


def _probe_digest(row: Row) -> bytes:
    """Return the digest of a miniature swarm with the row's spec, whose members differ in speed."""
    tiny, spec = miniature(row.workload), miniature_spec(row.workload, row.spec(1))
    return probe_digest(_probe, Row(workload=tiny, variant="", title="", speeds=(1.0, 0.2, 0.2, 0.1)), spec)


def _probe(row: Row, spec: RunSpec) -> tuple[float, ...]:
    return msgspec.structs.astuple(train(row, spec))
