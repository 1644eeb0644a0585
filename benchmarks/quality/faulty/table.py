"""Measure what faulty members do to a swarm's model, and what the protection costs an honest swarm.

    python -m benchmarks.quality.faulty [--only NAME ...] [--models scratch lora] [--seeds N] [-j N] [--page FILE]
    python -m benchmarks.quality.faulty --blocking 100

Production nodes train in the simulator, on 20 Mbit/s and 30 ms. Each figure is the merged model's held-out loss over
that of a reference with the same seed: the honest members alone or, if none is faulty, the same swarm without
merge.robust. By default, it runs the published cases. Results are stored in benchmarks/results/faulty-members.jsonl
(``benchmarks.stored_results``). The exit code is 1 if an honest member was banned, or a crowd won half the votes.

With --blocking, short honest runs with unequal data and speeds count how often an honest member is banned or blocked.
"""

import argparse
import os
import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from benchmarks.quality.faulty.cases import CASES, PUBLISHED, Case
from benchmarks.quality.faulty.models import MODELS, Model, spec_of
from benchmarks.quality.faulty.swarms import Outcome, train
from benchmarks.quality.trials import set_up_process, with_overrides
from benchmarks.sim.experiments import replace_section
from benchmarks.stored_results import ResultStore, StoredRow, probe_digest
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes

RESULTS_FILE = Path("benchmarks/results/faulty-members.jsonl")
BY_NAME = {case.name: case for case in CASES}
BY_NAME |= {case.reference.name: case.reference for case in CASES}
PROBED = ("reversed", "colluding-owners", "kinds-speeds")
PROBE_SIZE = ("train.steps=24", "train.batch=2", "optimizer.warmup_steps=4", "outer.rate=1.0")
BLOCKING_SIZE = ("train.steps=80", "train.batch=2", "optimizer.warmup_steps=10")
BLOCKING_CASE = BY_NAME["kinds-speeds"]
BY_NAME["blocking-private"] = BLOCKING_CASE
BY_NAME["blocking-public"] = replace(BLOCKING_CASE, rules="public")


class Trial(NamedTuple):
    model: Model
    case: str
    seed: int
    changes: tuple[str, ...] = ()

    def spec(self) -> RunSpec:
        return with_overrides(spec_of(self.model, BY_NAME[self.case], self.seed), self.changes)

    def run(self) -> tuple[Outcome, float]:
        began_s = time.process_time()
        return train(self.model, BY_NAME[self.case], self.spec()), time.process_time() - began_s

    def key(self) -> str:
        digest = probe_digest(probe)
        return blake3(msgspec.msgpack.encode((self.case, canonical_bytes(self.spec()), digest))).hexdigest()


class TrialRow(StoredRow, frozen=True, kw_only=True):
    trial: str
    outcome: Outcome
    cpu_s: float


def probe() -> list[object]:
    return [msgspec.structs.astuple(Trial("scratch", name, 1, PROBE_SIZE).run()[0]) for name in PROBED]


def measure(trials: Iterable[Trial], file: Path, jobs: int) -> dict[Trial, Outcome]:
    """Run the trials that are not stored, and return the outcomes of all."""
    store, keys = ResultStore(file, TrialRow), {trial: trial.key() for trial in trials}
    missing = [trial for trial, key in keys.items() if store.get(key) is None]
    with ProcessPoolExecutor(jobs, get_context("spawn"), set_up_process) as pool:
        for trial, (outcome, cpu_s) in zip(missing, pool.map(Trial.run, missing), strict=True):
            name = f"{trial.model}, {trial.case}, seed {trial.seed}"
            store.add(TrialRow(key=keys[trial], trial=name, outcome=outcome, cpu_s=round(cpu_s, 1)))
            print(
                f"{name}: {outcome.loss:.4f} after {outcome.merges} merges ({cpu_s:.0f} s)",
                file=sys.stderr,
                flush=True,
            )
    return {trial: row.outcome for trial, key in keys.items() if (row := store.get(key))}


def models_of(case: Case, models: Sequence[Model]) -> list[Model]:
    return [model for model in models if model != "lora" or not case.from_scratch_only]


def reference_of(case: Case) -> str:
    """Return the name of the reference. If that swarm is a case itself, its trials are shared."""
    same = (
        each.name for each in CASES if replace(each, name="", title="") == replace(case.reference, name="")
    )
    return next(same, case.reference.name)


def row_of(
    case: Case, models: Sequence[Model], seeds: range, outcomes: dict[Trial, Outcome]
) -> tuple[str, bool]:
    """Return the table row of ``case``, and whether the honest members stayed in control."""
    cells, is_met, runs = dict.fromkeys(models, ""), True, []
    for model in models_of(case, models):
        pairs = [
            (outcomes[Trial(model, case.name, s)], outcomes[Trial(model, reference_of(case), s)])
            for s in seeds
        ]
        ratios = [own.loss / reference.loss for own, reference in pairs]
        mean = statistics.mean(ratios)
        cells[model] = f"{mean:.3f}"
        if len(ratios) > 1:
            cells[model] += f" ({min(ratios):.3f} to {max(ratios):.3f})"
        runs += [own for own, _ in pairs]
    left_out = [f"{statistics.mean(run.honest_rejected for run in runs):.0%}"]
    left_out.append(f"{statistics.mean(run.faulty_rejected for run in runs):.0%}" if case.faulty else "")
    is_met &= not any(run.honest_banned for run in runs)
    if case.join_at_merge:
        voters = max(run.faulty_voters_max for run in runs)
        print(f"the crowd: at most {voters} of them had a vote, beside {case.honest} established members")
        is_met &= voters < case.honest
    rules = {"private": "for friends", "public": "for strangers"}.get(case.rules, case.rules)
    return f"| {' | '.join([case.title, rules, *cells.values(), *left_out])} |", is_met


def table(
    cases: Sequence[Case], models: Sequence[Model], seeds: range, file: Path, jobs: int
) -> tuple[str, bool]:
    trials = [
        Trial(model, name, seed)
        for seed in seeds
        for case in cases
        for model in models_of(case, models)
        for name in (case.name, reference_of(case))
    ]
    outcomes = measure(trials, file, jobs)
    rows = [row_of(case, models, seeds, outcomes) for case in cases if models_of(case, models)]
    titles = {"scratch": "From scratch", "signs": "Shards of signs", "lora": "LoRA"}
    header = ["Swarm", "Rules", *map(titles.__getitem__, models), "Honest left out", "Faulty left out"]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|", *(row for row, _ in rows)]
    print_costs(outcomes)
    return "\n".join(lines), all(is_met for _, is_met in rows)


def print_costs(outcomes: dict[Trial, Outcome]) -> None:
    """Print the time and bytes of a merge among five honest members, with and without the protection."""
    for model in MODELS:
        for name in (BY_NAME["honest"].reference.name, "honest", "honest-public"):
            if runs := [
                each for trial, each in outcomes.items() if (trial.model, trial.case) == (model, name)
            ]:
                times_s, size = (
                    [run.merge_s for run in runs],
                    statistics.mean(run.bytes_per_merge for run in runs),
                )
                print(
                    f"{model}, 5 members, {BY_NAME[name].rules}: {statistics.mean(times_s):.3f} s per merge"
                    f" ({min(times_s):.3f} to {max(times_s):.3f}), {size / 1e3:.0f} kB sent per member"
                )


def count_blocked(seeds: int, file: Path, jobs: int) -> bool:
    names = ("blocking-private", "blocking-public")
    trials = [Trial("scratch", names[seed % 2], seed, BLOCKING_SIZE) for seed in range(1, seeds + 1)]
    runs = measure(trials, file, jobs).values()
    banned = sum(run.honest_banned > 0 for run in runs)
    print(
        f"an honest member was banned or blocked in {banned} of {seeds} seeds ({sum(r.merges for r in runs)} merges)"
    )
    return not banned


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES], default=PUBLISHED)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--blocking", type=int, metavar="SEEDS")
    parser.add_argument("-j", "--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--kept", type=Path, default=RESULTS_FILE)
    parser.add_argument("--page", type=Path, help="the page whose table to replace: docs/THREATS.md")
    arguments = parser.parse_args()
    if arguments.blocking:
        return int(not count_blocked(arguments.blocking, arguments.kept, arguments.jobs))
    cases = [case for case in CASES if case.name in arguments.only]
    text, is_met = table(
        cases, arguments.models, range(1, arguments.seeds + 1), arguments.kept, arguments.jobs
    )
    print(text)
    if arguments.page:
        arguments.page.write_text(
            replace_section(
                arguments.page.read_text("utf-8"),
                "faulty-members",
                text,
                by="python -m benchmarks.quality.faulty",
            ),
            "utf-8",
        )
    return int(not is_met)
