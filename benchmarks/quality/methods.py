"""Compare training methods on equal work over home links, and print tables and draw plots.

    python -m benchmarks.quality.methods [--tables NAME ...] [--methods NAME ...] [--seeds N] [--steps N]
        [-j N] [--plots FOLDER]

Simulated swarms train a byte-level GPT with 0.37M parameters on the standard library's source, over 20 Mbit/s links.
All methods in a table start from the same weights and see the same number of tokens. The baseline is exact
data-parallel training. Trials are deterministic and run in parallel, one per core. Results are stored in
benchmarks/results/methods.jsonl (``benchmarks.stored_results``), so an interrupted run resumes. The exit code is 1 if a
method misses its target.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, field, replace
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog
import torch
from blake3 import blake3

from benchmarks.quality.plot import draw
from benchmarks.quality.spec import TINY_GPT, base_spec, muon_recipe, shortened
from benchmarks.quality.swarms import swarm
from benchmarks.quality.trials import Trial, TrialResult, alone, data_parallel, initial_state
from benchmarks.sim.experiments import as_markdown
from benchmarks.stored_results import ResultStore, StoredRow, probe_digest
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.spec.run_spec import canonical_bytes

PLOTS = Path("build/quality")
RESULTS_FILE = Path("benchmarks/results/methods.jsonl")
BASELINE = "data-parallel"
MUON_SWARM = "Muon, H = 15, NF2"
MUON = "data-parallel, Muon"
DILOCO = {"kind": "nesterov", "rate": 0.7, "momentum": 0.9, "wire": "fp32"}
PROBE_NODES, PROBE_STEPS = 3, 40

TrainingMode = Literal["swarm", "data-parallel", "alone"]


@dataclass(frozen=True, slots=True)
class Method:
    """A table row: its name, its overrides of the spec, and its training mode."""

    name: str
    changes: dict[str, Any] = field(default_factory=dict)
    mode: TrainingMode = "swarm"
    steps: int | None = None
    """Overrides the table's step count."""


@dataclass(frozen=True, slots=True)
class Table:
    """A comparison of methods on the same work, with optional targets for one of them."""

    name: str
    methods: tuple[Method, ...]
    nodes: int
    batch: int
    steps: int
    start_step: int = 0
    seeds: int = 3
    target_method: str = MUON_SWARM
    """The method that must meet the targets."""
    gap_percent_max: Mapping[str, float] = field(default_factory=dict)
    """The largest allowed gap in held-out loss to each named data-parallel baseline, in percent."""
    traffic_reduction_min: float | None = None
    """The smallest allowed ratio of the baseline's traffic to the method's."""


def every(steps: int, **more: Any) -> dict[str, Any]:
    """Return the spec overrides for a merge every ``steps`` steps."""
    return {"schedule": {"preset": "every"}, "exchange": {"every_steps": steps}} | more


DATA_PARALLEL = Method(BASELINE, mode="data-parallel")
DATA_PARALLEL_MUON = Method(
    MUON,
    {
        "optimizer": muon_recipe()["optimizer"]
        | {"learning_rate": 0.02, "adamw_learning_rate": 3e-3, "momentum": 0.95, "weight_decay": 0.1}
    },
    mode="data-parallel",
)
"""Uses the best hyperparameters for data-parallel training, which differ from those for a swarm."""
BEST_MUON = Method(MUON_SWARM, muon_recipe())
BEST_ADAMW = Method("AdamW, H = 30, E3M0", every(30, outer=DILOCO | {"warmup": 0.3, "wire": "e3m0"}))
"""The best method with AdamW as the inner optimizer."""
HALF_LENGTH = Method(f"{MUON_SWARM}, half as long", muon_recipe(), steps=960)
FROM_SCRATCH = (
    DATA_PARALLEL,
    BEST_MUON,
    BEST_ADAMW,
    Method("local only", mode="alone"),
    Method("final-only", {"schedule": {"preset": "final-only"}}),
    Method("FedAvg, H = 50", every(50)),
    Method("DiLoCo, H = 50", every(50, outer=DILOCO)),
    Method(
        "Streaming DiLoCo, fp32",
        {
            "schedule": {"preset": "every"},
            "exchange": {"every_steps": 12, "fragments": 3},
            "outer": DILOCO | {"streaming": True},
        },
    ),
    Method(
        "Streaming DiLoCo, E3M0",
        {
            "schedule": {"preset": "every"},
            "exchange": {"every_steps": 12, "fragments": 3},
            "outer": DILOCO | {"streaming": True, "wire": "e3m0"},
        },
    ),
    Method("NoLoCo, H = 50", {"exchange": {"every_steps": 50}, "outer": {"kind": "pairs"}}),
    Method("SparseLoCo, H = 10", every(10, outer=DILOCO | {"rate": 1.0, "momentum": 0.0, "wire": "top64"})),
    Method("pull, mean", {"exchange": {"every_steps": 50, "rule": "mean"}}),
    Method("pull, variance-corrected", {"exchange": {"every_steps": 50}}),
    Method("late-heavy", {"schedule": {"preset": "late-heavy"}, "exchange": {"every_steps": 10}}),
    Method("int8, H = 20", every(20, outer=DILOCO | {"momentum": 0.8, "wire": "int8"})),
    Method(
        "early-dense",
        BEST_ADAMW.changes | {"schedule": {"preset": "early-dense"}, "exchange": {"every_steps": 8}},
    ),
)
TABLES = (
    Table(
        "eight-nodes",
        (DATA_PARALLEL, BEST_MUON),
        nodes=8,
        batch=4,
        steps=1000,
        gap_percent_max={BASELINE: 0.0},
        traffic_reduction_min=100.0,
    ),
    Table(
        "four-nodes",
        (DATA_PARALLEL, DATA_PARALLEL_MUON, BEST_MUON, HALF_LENGTH, BEST_ADAMW),
        nodes=4,
        batch=8,
        steps=2000,
        gap_percent_max={BASELINE: -5.0, MUON: 10.0},
        traffic_reduction_min=100.0,
    ),
    Table(
        "common-start",
        (DATA_PARALLEL, BEST_ADAMW),
        nodes=4,
        batch=8,
        steps=2000,
        start_step=1000,
        target_method=BEST_ADAMW.name,
        gap_percent_max={BASELINE: 0.5},
        traffic_reduction_min=200.0,
    ),
    Table("methods", FROM_SCRATCH, nodes=8, batch=4, steps=1000, seeds=2),
)


class TrialRow(StoredRow, frozen=True, kw_only=True):
    table: str
    method: str
    seed: int
    outcome: TrialResult


def trials_of(table: Table) -> list[tuple[Table, Method, int]]:
    """Return every combination of the table's methods and seeds."""
    return [(table, method, seed) for method in table.methods for seed in range(1, table.seeds + 1)]


def trial_of(table: Table, method: Method, seed: int) -> Trial:
    spec = base_spec(method.steps or table.steps, seed, {"train": {"batch": table.batch}} | method.changes)
    # The baseline always runs from step 0, so tables with different starting points share one run.
    start_step = 0 if method.mode == "data-parallel" else table.start_step
    return Trial(spec=spec, nodes=table.nodes, start_step=start_step)


def digest(trial: Trial, how: TrainingMode) -> str:
    """Return the storage key: a hash of the trial, its mode, and the result of a miniature version of it."""
    small = Trial(
        spec=shortened(trial.spec, PROBE_STEPS, *TINY_GPT),
        nodes=PROBE_NODES,
        start_step=PROBE_STEPS // 4 if trial.start_step else 0,
    )
    hasher = blake3(how.encode() + canonical_bytes(trial.spec) + probe_digest(probe, small, how))
    return hasher.update(msgspec.json.encode([trial.nodes, trial.start_step])).hexdigest()


def probe(trial: Trial, how: TrainingMode) -> tuple[float, ...]:
    """Run a miniature trial and return its results as plain values."""

    def begin() -> bytes | None:
        if not trial.start_step:
            return None
        return initial_state(trial, _text(), data_parallel(trial, _text(), until=trial.start_step)[1])

    return msgspec.structs.astuple(trained(trial, how, _text(), seed=1, begin=begin))


def run_trial(key: str, table: Table, method: Method, seed: int) -> TrialRow:
    """Run one trial and report it on stderr."""
    trial, start_s = trial_of(table, method, seed), time.perf_counter()
    outcome = trained(trial, method.mode, _text(), seed=seed, begin=partial(_start, table, trial, seed))
    took_s = time.perf_counter() - start_s
    message = f"{table.name}: {method.name}, seed {seed}: {outcome.loss:.4f}, took {took_s:.0f} s"
    print(message, file=sys.stderr, flush=True)
    return TrialRow(key=key, table=table.name, method=method.name, seed=seed, outcome=outcome)


def missing(
    trials: Iterable[tuple[Table, Method, int]], store: ResultStore[TrialRow]
) -> dict[str, tuple[Table, Method, int]]:
    """Return the ``trials`` that are not stored yet, by key. A trial that several tables share appears once."""
    by_key = {digest(trial_of(*trial), trial[1].mode): trial for trial in trials}
    return {key: trial for key, trial in by_key.items() if store.get(key) is None}


def run_missing(
    trials: Iterable[tuple[Table, Method, int]], store: ResultStore[TrialRow], processes: ProcessPoolExecutor
) -> None:
    """Run the ``trials`` that are not stored yet, and store each result as soon as it is ready."""
    futures = [processes.submit(run_trial, key, *trial) for key, trial in missing(trials, store).items()]
    for future in as_completed(futures):
        store.add(future.result())


def set_up_process() -> None:
    """Limit torch to one thread and logging to warnings."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    torch.set_num_threads(1)


@cache
def _text() -> Corpus:
    return Corpus.load("stdlib", None)


def stored_outcome(table: Table, method: Method, *, seed: int, store: ResultStore[TrialRow]) -> TrialResult:
    """Return the stored result for one method and seed.

    The baseline's traffic, time and merges are scaled to the steps that the table compares.
    """
    row = store.get(digest(trial_of(table, method, seed), method.mode))
    assert row is not None, "the trial has not been run"
    if method.mode != "data-parallel":
        return row.outcome
    full_run = row.outcome
    share = 1 - table.start_step / table.steps
    return msgspec.structs.replace(
        full_run,
        bytes_per_node=full_run.bytes_per_node * share,
        time_s=full_run.time_s * share,
        merges=round(full_run.merges * share),
    )


def outcomes_by_seed(table: Table, method: Method, store: ResultStore[TrialRow]) -> Iterator[TrialResult]:
    """Yield a method's results for seeds 1, 2, ... until one is not stored."""
    for seed in itertools.count(1):
        if store.get(digest(trial_of(table, method, seed), method.mode)) is None:
            return
        yield stored_outcome(table, method, seed=seed, store=store)


def trained(
    trial: Trial, how: TrainingMode, corpus: Corpus, *, seed: int, begin: Callable[[], bytes | None]
) -> TrialResult:
    """Run ``trial``. For a swarm, ``begin()`` returns the initial trainer state, or None to start from scratch."""
    match how:
        case "data-parallel":
            return data_parallel(trial, corpus)[0]
        case "alone":
            return alone(trial, corpus)
        case _:
            return swarm(trial, corpus, seed=seed, start=begin())


def _start(table: Table, trial: Trial, seed: int) -> bytes | None:
    """Return the data-parallel checkpoint that a swarm starts from, or None if it starts from scratch."""
    if not trial.start_step:
        return None
    baseline = next(method for method in table.methods if method.mode == "data-parallel")
    _, model = data_parallel(trial_of(table, baseline, seed), _text(), until=trial.start_step)
    return initial_state(trial, _text(), model)


def rows(methods: Sequence[Method], outcomes: dict[str, list[TrialResult]]) -> list[list[str]]:
    """Return a header and one row per method, sorted by loss."""
    baseline = outcomes[baseline_of(outcomes)]
    baseline_loss = statistics.fmean(outcome.loss for outcome in baseline)
    baseline_bytes = baseline[0].bytes_per_node
    lines = []
    for method in methods:
        results = outcomes[method.name]
        loss = statistics.fmean(outcome.loss for outcome in results)
        spread = max(outcome.loss for outcome in results) - min(outcome.loss for outcome in results)
        sent = statistics.fmean(outcome.bytes_per_node for outcome in results)
        lines.append(
            (
                loss,
                [
                    method.name,
                    f"{loss:.4f} ± {spread / 2:.4f}" if len(results) > 1 else f"{loss:.4f}",
                    f"{100 * (loss / baseline_loss - 1):+.1f}",
                    f"{statistics.fmean(outcome.local_loss for outcome in results):.4f}",
                    f"{sent / 1e6:.1f}",
                    f"{baseline_bytes / sent:.0f} ×" if sent else "-",
                    f"{max(outcome.peak_bytes_per_s for outcome in results) / 1e6:.2f}",
                    f"{statistics.fmean(outcome.time_s for outcome in results):.0f}",
                    str(results[0].merges),
                    str(len(results)),
                ],
            )
        )
    head = [
        "method",
        "held-out loss",
        "% above data-parallel",
        "local loss",
        "MB sent per node",
        "traffic reduction",
        "peak MB/s",
        "seconds",
        "merges",
        "seeds",
    ]
    return [head, *(line for _, line in sorted(lines, key=lambda line: line[0]))]


def verdict(table: Table, outcomes: dict[str, list[TrialResult]]) -> tuple[bool, str]:
    """Return whether the table's targets are met, and a summary for the console."""
    if table.traffic_reduction_min is None or table.target_method not in outcomes:
        return True, ""
    chosen = outcomes[table.target_method]
    loss = statistics.fmean(outcome.loss for outcome in chosen)
    gaps = {
        name: 100 * (loss / statistics.fmean(outcome.loss for outcome in outcomes[name]) - 1)
        for name in table.gap_percent_max
        if name in outcomes
    }
    sent = statistics.fmean(outcome.bytes_per_node for outcome in chosen)
    reduction = outcomes[baseline_of(outcomes)][0].bytes_per_node / sent
    met = reduction >= table.traffic_reduction_min and all(
        gaps[name] <= table.gap_percent_max[name] for name in gaps
    )
    summary = ", ".join(
        f"{gaps[name]:+.1f} % relative to {name} (at most {table.gap_percent_max[name]:+g})" for name in gaps
    )
    return met, (
        f"**{'Shown' if met else 'Not shown'}:** {table.target_method} ends at {summary}, "
        f"with {reduction:.0f} times less traffic (at least {table.traffic_reduction_min:g})."
    )


def baseline_of(outcomes: Mapping[str, object]) -> str:
    """Return the name of the baseline: data-parallel AdamW if present, otherwise data-parallel Muon."""
    return BASELINE if BASELINE in outcomes else MUON


def main() -> int:
    """Run the trials that are not stored yet, and report them."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tables", nargs="*", default=[], metavar="NAME", help="default: all")
    parser.add_argument("--methods", nargs="*", default=[], metavar="NAME", help="default: all")
    parser.add_argument("--seeds", type=int, help="override each table's seed count")
    parser.add_argument("--steps", type=int, help="override each table's step count")
    parser.add_argument(
        "-j", "--jobs", type=int, default=os.cpu_count() or 1, help="trials to run in parallel"
    )
    parser.add_argument("--plots", type=Path, default=PLOTS)
    parser.add_argument("--kept", type=Path, default=RESULTS_FILE)
    arguments = parser.parse_args()
    set_up_process()
    store, met = ResultStore(arguments.kept, TrialRow), True
    tables = [
        replace(
            table,
            methods=tuple(
                method
                for method in table.methods
                if not arguments.methods or method.name in arguments.methods or method.mode == "data-parallel"
            ),
            seeds=arguments.seeds or table.seeds,
            steps=arguments.steps or table.steps,
        )
        for table in TABLES
        if not arguments.tables or table.name in arguments.tables
    ]
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn"), set_up_process) as processes:
        trials = [trial for table in tables for trial in trials_of(table)]
        if remaining := len(missing(trials, store)):
            message = f"running {remaining} trials of a few CPU minutes each; plots go to {arguments.plots}"
            print(message, file=sys.stderr, flush=True)
        # Order by seed, so that every method gets a first result before any gets a second.
        run_missing(sorted(trials, key=lambda trial: trial[-1]), store, processes)
    for table in tables:
        outcomes = {method.name: list(outcomes_by_seed(table, method, store)) for method in table.methods}
        passed, sentence = verdict(table, outcomes)
        met = met and passed
        lines = rows(table.methods, outcomes)
        print(f"{as_markdown(lines)}\n\n{sentence}\n", flush=True)
        picture = arguments.plots / f"{table.name}.png"
        draw(outcomes, picture, baseline=baseline_of(outcomes), highlighted=MUON_SWARM)
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
