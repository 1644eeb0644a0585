"""How well swarms train over home links, method by method, on the same work: writes the tables of docs/QUALITY.md.

    python -m benchmarks.quality.methods [--tables NAME ...] [--methods NAME ...] [--seeds N] [--steps N]
        [-j N] [--page FILE]

Swarms of the product's own nodes train a byte-level GPT of 0.37 M parameters on the standard library's sources in the
simulator, every method of a table the same number of tokens from the same weights, over home links of 20 Mbit/s; exact
data-parallel training stands beside them. Results are stored in docs/quality/outcomes.jsonl
(``benchmarks.stored_results``), so an interrupted run resumes. Trials run beside each other, one on each core.
Exit code 1 where the default misses its bar.

Relies on: ``benchmarks.quality.swarms`` for the trials, which come to the same wherever they run.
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
from benchmarks.quality.spec import TINY_GPT, base_spec, shortened
from benchmarks.quality.swarms import swarm
from benchmarks.quality.trials import Outcome, Trial, alone, data_parallel, started_at
from benchmarks.sim.experiments import as_markdown, replaced
from benchmarks.stored_results import KeptRow, KeptRows, made_by, probe_digest
from gossamer.training.data.corpus import Corpus
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import canonical_bytes

PAGE = Path("docs/QUALITY.md")
KEPT = Path("docs/quality/outcomes.jsonl")
BASELINE = "data-parallel"
DEFAULT = "the default"
MUON = "data-parallel, Muon"
DILOCO = {"kind": "nesterov", "rate": 0.7, "momentum": 0.9, "wire": "fp32"}
PROBE_NODES, PROBE_STEPS = 3, 40

How = Literal["swarm", "data-parallel", "alone"]


@dataclass(frozen=True, slots=True)
class Method:
    """A row: a name, what it changes in the spec, and how it is trained."""

    name: str
    changes: dict[str, Any] = field(default_factory=dict)
    how: How = "swarm"
    steps: int | None = None
    """Where they are others than the table's."""


@dataclass(frozen=True, slots=True)
class Table:
    """A comparison: who trains what for how long, and what the default has to come to in it."""

    name: str
    methods: tuple[Method, ...]
    nodes: int
    batch: int
    steps: int
    start_step: int = 0
    seeds: int = 3
    judged: str = DEFAULT
    """The method that has to come to something."""
    over_percent_max: Mapping[str, float] = field(default_factory=dict)
    """Of that one, over ways of data-parallel training, held-out loss against held-out loss."""
    fewer_times_min: float | None = None
    """By how many times fewer bytes it sends."""


def every(steps: int, **more: Any) -> dict[str, Any]:
    """A merge every so many steps."""
    return {"schedule": {"preset": "every"}, "exchange": {"every_steps": steps}} | more


def by_default() -> dict[str, Any]:
    """What ``gossamer train new`` writes of steps and merges."""
    chosen = msgspec.to_builtins(default_run("chosen"))
    return {section: chosen[section] for section in ("optimizer", "schedule", "exchange", "outer")}


EXACT = Method(BASELINE, how="data-parallel")
EXACT_MUON = Method(
    MUON,
    {
        "optimizer": by_default()["optimizer"]
        | {"learning_rate": 0.02, "adamw_learning_rate": 3e-3, "momentum": 0.95, "weight_decay": 0.1}
    },
    how="data-parallel",
)
"""At its own best rates, which are not those of a swarm."""
CHOSEN = Method(DEFAULT, by_default())
BEFORE = Method("AdamW, H = 30, E3M0", every(30, outer=DILOCO | {"warmup": 0.3, "wire": "e3m0"}))
"""The best of those with AdamW."""
HALF = Method("the default, half as long", by_default(), steps=960)
FROM_SCRATCH = (
    EXACT,
    CHOSEN,
    BEFORE,
    Method("local only", how="alone"),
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
        BEFORE.changes | {"schedule": {"preset": "early-dense"}, "exchange": {"every_steps": 8}},
    ),
)
TABLES = (
    Table(
        "eight-nodes",
        (EXACT, CHOSEN),
        nodes=8,
        batch=4,
        steps=1000,
        over_percent_max={BASELINE: 0.0},
        fewer_times_min=100.0,
    ),
    Table(
        "four-nodes",
        (EXACT, EXACT_MUON, CHOSEN, HALF, BEFORE),
        nodes=4,
        batch=8,
        steps=2000,
        over_percent_max={BASELINE: -5.0, MUON: 10.0},
        fewer_times_min=100.0,
    ),
    Table(
        "common-start",
        (EXACT, BEFORE),
        nodes=4,
        batch=8,
        steps=2000,
        start_step=1000,
        judged=BEFORE.name,
        over_percent_max={BASELINE: 0.5},
        fewer_times_min=200.0,
    ),
    Table("methods", FROM_SCRATCH, nodes=8, batch=4, steps=1000, seeds=2),
)


class Done(KeptRow, frozen=True, kw_only=True):
    """A trial that is done."""

    table: str
    method: str
    seed: int
    outcome: Outcome


def trials_of(table: Table) -> list[tuple[Table, Method, int]]:
    """Every method with every seed."""
    return [(table, method, seed) for method in table.methods for seed in range(1, table.seeds + 1)]


def kept_of(table: Table, kept: KeptRows[Done]) -> list[Done]:
    """Those of them that are done."""
    keys = [digest(trial_of(*trial), trial[1].how) for trial in trials_of(table)]
    return [row for key in keys if (row := kept.get(key)) is not None]


def trial_of(table: Table, method: Method, seed: int) -> Trial:
    """What one row of one seed is made of."""
    spec = base_spec(method.steps or table.steps, seed, {"train": {"batch": table.batch}} | method.changes)
    # All steps of data-parallel training are taken once, wherever the comparison begins.
    start_step = 0 if method.how == "data-parallel" else table.start_step
    return Trial(spec=spec, nodes=table.nodes, start_step=start_step)


def digest(trial: Trial, how: How) -> str:
    """The key of a stored outcome: the trial, how it is trained, and how a small version of it behaves."""
    small = Trial(
        spec=shortened(trial.spec, PROBE_STEPS, *TINY_GPT),
        nodes=PROBE_NODES,
        start_step=PROBE_STEPS // 4 if trial.start_step else 0,
    )
    hasher = blake3(how.encode() + canonical_bytes(trial.spec) + probe_digest(probe, small, how))
    return hasher.update(msgspec.json.encode([trial.nodes, trial.start_step])).hexdigest()


def probe(trial: Trial, how: How) -> tuple[float, ...]:
    """The figures of a small trial."""

    def begin() -> bytes | None:
        if not trial.start_step:
            return None
        return started_at(trial, _text(), data_parallel(trial, _text(), until=trial.start_step)[1])

    return msgspec.structs.astuple(trained(trial, how, _text(), seed=1, begin=begin))


def done(key: str, table: Table, method: Method, seed: int) -> Done:
    """Do one trial, and say so on stderr."""
    trial, began_s = trial_of(table, method, seed), time.perf_counter()
    outcome = trained(trial, method.how, _text(), seed=seed, begin=partial(_start, table, trial, seed))
    took_s = time.perf_counter() - began_s
    told = f"{table.name}: {method.name}, seed {seed}: {outcome.loss:.4f}, took {took_s:.0f} s"
    print(told, file=sys.stderr, flush=True)
    return Done(key=key, table=table.name, method=method.name, seed=seed, outcome=outcome)


def missing(
    trials: Iterable[tuple[Table, Method, int]], kept: KeptRows[Done]
) -> dict[str, tuple[Table, Method, int]]:
    """The ``trials`` that are not stored yet, by key. A trial that several tables share appears once."""
    by_key = {digest(trial_of(*trial), trial[1].how): trial for trial in trials}
    return {key: trial for key, trial in by_key.items() if kept.get(key) is None}


def do(
    trials: Iterable[tuple[Table, Method, int]], kept: KeptRows[Done], processes: ProcessPoolExecutor
) -> None:
    """Do those of ``trials`` that are missing, and keep each as soon as it is done."""
    started = [processes.submit(done, key, *trial) for key, trial in missing(trials, kept).items()]
    for ended in as_completed(started):
        kept.add(ended.result())


def set_up_process() -> None:
    """Compute on one thread, and log warnings only."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    torch.set_num_threads(1)


@cache
def _text() -> Corpus:
    return Corpus.load("stdlib", None)


def measured(table: Table, method: Method, *, seed: int, kept: KeptRows[Done]) -> Outcome:
    """What one row came to with one seed, of a trial that is done."""
    row = kept.get(digest(trial_of(table, method, seed), method.how))
    assert row is not None, "it is missing"
    if method.how != "data-parallel":
        return row.outcome
    whole = row.outcome
    share = 1 - table.start_step / table.steps
    return msgspec.structs.replace(
        whole,
        bytes_per_node=whole.bytes_per_node * share,
        time_s=whole.time_s * share,
        merges=round(whole.merges * share),
    )


def all_measured(table: Table, method: Method, kept: KeptRows[Done]) -> Iterator[Outcome]:
    """What one row came to with every seed that is done."""
    for seed in itertools.count(1):
        if kept.get(digest(trial_of(table, method, seed), method.how)) is None:
            return
        yield measured(table, method, seed=seed, kept=kept)


def trained(
    trial: Trial, how: How, corpus: Corpus, *, seed: int, begin: Callable[[], bytes | None]
) -> Outcome:
    """What ``trial`` comes to; ``begin()`` gives the state that a swarm begins with."""
    match how:
        case "data-parallel":
            return data_parallel(trial, corpus)[0]
        case "alone":
            return alone(trial, corpus)
        case _:
            return swarm(trial, corpus, seed=seed, start=begin())


def _start(table: Table, trial: Trial, seed: int) -> bytes | None:
    """The state of data-parallel training that a swarm begins with; None where that is what its spec says anyway."""
    if not trial.start_step:
        return None
    exact = next(method for method in table.methods if method.how == "data-parallel")
    _, model = data_parallel(trial_of(table, exact, seed), _text(), until=trial.start_step)
    return started_at(trial, _text(), model)


def rows(methods: Sequence[Method], outcomes: dict[str, list[Outcome]]) -> list[list[str]]:
    """A header and a row for each method, best loss first."""
    baseline = outcomes[baseline_of(outcomes)]
    exact = statistics.fmean(outcome.loss for outcome in baseline)
    exact_bytes = baseline[0].bytes_per_node
    lines = []
    for method in methods:
        of = outcomes[method.name]
        loss = statistics.fmean(outcome.loss for outcome in of)
        spread = max(outcome.loss for outcome in of) - min(outcome.loss for outcome in of)
        sent = statistics.fmean(outcome.bytes_per_node for outcome in of)
        lines.append(
            (
                loss,
                [
                    method.name,
                    f"{loss:.4f} ± {spread / 2:.4f}",
                    f"{100 * (loss / exact - 1):+.1f}",
                    f"{statistics.fmean(outcome.local_loss for outcome in of):.4f}",
                    f"{sent / 1e6:.1f}",
                    f"{exact_bytes / sent:.0f} ×" if sent else "-",
                    f"{max(outcome.peak_bytes_per_s for outcome in of) / 1e6:.2f}",
                    f"{statistics.fmean(outcome.time_s for outcome in of):.0f}",
                    str(of[0].merges),
                    str(len(of)),
                ],
            )
        )
    head = [
        "method",
        "held-out loss",
        "% over data-parallel",
        "nodes before the last merge",
        "MB sent per node",
        "fewer than data-parallel",
        "peak MB/s",
        "s",
        "merges",
        "seeds",
    ]
    return [head, *(line for _, line in sorted(lines, key=lambda line: line[0]))]


def verdict(table: Table, outcomes: dict[str, list[Outcome]]) -> tuple[bool, str]:
    """Whether the default comes to what it has to, and a sentence that says so."""
    if table.fewer_times_min is None or table.judged not in outcomes:
        return True, ""
    chosen = outcomes[table.judged]
    loss = statistics.fmean(outcome.loss for outcome in chosen)
    over = {
        name: 100 * (loss / statistics.fmean(outcome.loss for outcome in outcomes[name]) - 1)
        for name in table.over_percent_max
        if name in outcomes
    }
    sent = statistics.fmean(outcome.bytes_per_node for outcome in chosen)
    fewer = outcomes[baseline_of(outcomes)][0].bytes_per_node / sent
    met = fewer >= table.fewer_times_min and all(over[name] <= table.over_percent_max[name] for name in over)
    ends = ", ".join(
        f"{over[name]:+.1f} % over {name} (at most {table.over_percent_max[name]:+g})" for name in over
    )
    return met, (
        f"**{'Shown' if met else 'Not shown'}:** {table.judged} ends {ends}, at {fewer:.0f} times fewer bytes "
        f"(at least {table.fewer_times_min:g})."
    )


def baseline_of(outcomes: Mapping[str, object]) -> str:
    """What the others are compared with: the first way of data-parallel training that is there."""
    return BASELINE if BASELINE in outcomes else MUON


def main() -> int:
    """Run what is missing and write the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tables", nargs="*", default=[], metavar="NAME", help="instead of all")
    parser.add_argument("--methods", nargs="*", default=[], metavar="NAME", help="instead of all")
    parser.add_argument("--seeds", type=int, help="instead of each table's own")
    parser.add_argument("--steps", type=int, help="instead of each table's own")
    parser.add_argument("-j", "--jobs", type=int, default=os.cpu_count() or 1, help="trials at a time")
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args()
    set_up_process()
    kept, met = KeptRows(arguments.kept, Done), True
    tables = [
        replace(
            table,
            methods=tuple(
                method
                for method in table.methods
                if not arguments.methods or method.name in arguments.methods or method.how == "data-parallel"
            ),
            seeds=arguments.seeds or table.seeds,
            steps=arguments.steps or table.steps,
        )
        for table in TABLES
        if not arguments.tables or table.name in arguments.tables
    ]
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn"), set_up_process) as processes:
        trials = [trial for own in tables for trial in trials_of(own)]
        if left := len(missing(trials, kept)):
            told = f"{left} trials to do, some minutes of a core each; until then {arguments.page} has the last tables"
            print(told, file=sys.stderr, flush=True)
        # Seed by seed, so that every method has one before any has two.
        do(sorted(trials, key=lambda trial: trial[-1]), kept, processes)
    for own in tables:
        outcomes = {method.name: list(all_measured(own, method, kept)) for method in own.methods}
        passed, sentence = verdict(own, outcomes)
        met = met and passed
        shown = as_markdown(rows(own.methods, outcomes))
        print(f"{shown}\n\n{sentence}\n", flush=True)
        picture = arguments.page.parent / "quality" / f"{own.name}.png"
        draw(outcomes, picture, baseline=baseline_of(outcomes), default=DEFAULT)
        part = f"{sentence}\n\n" * bool(sentence)
        part += f"{own.nodes} nodes, {own.steps - own.start_step:,} steps"
        part += f" from where data-parallel training has come after {own.start_step:,}" * bool(own.start_step)
        part += f", {own.batch * 128:,} bytes of text a node and step. "
        part += f"{made_by(kept_of(own, kept))}\n\n{shown}\n\n"
        part += f"![{own.name}](quality/{own.name}.png)"
        page = arguments.page.read_text(encoding="utf-8")
        arguments.page.write_text(replaced(page, own.name, part, by="make quality"), encoding="utf-8")
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
