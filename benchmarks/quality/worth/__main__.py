"""Measure how many machines a swarm is worth, and write the tables to docs/RESULTS.md.

    python -m benchmarks.quality.worth [--rows PATTERN ...] [--seeds N ...] [--only baselines|swarms]
        [--set KEY=VALUE ...] [--page FILE] [--kept FILE]

A swarm's worth is the time that one tuned machine needs to reach the swarm's held-out loss, divided by the
swarm's time. Results are stored in benchmarks/results/worth.jsonl (``benchmarks.stored_results``), so an interrupted
run resumes, and several processes can work on different rows. The page is written only by a run of the
default rows. The exit code is 1 if a row misses its target.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import torch

from benchmarks.quality.methods import set_up_process
from benchmarks.quality.worth import swarms
from benchmarks.quality.worth.baselines import Baseline, Baselines
from benchmarks.quality.worth.report import RowResult, baseline_table, missed_targets, worth_table
from benchmarks.quality.worth.rows import GPU_ROWS, ROWS, Row
from benchmarks.quality.worth.store import NotMeasured, Trials
from benchmarks.sim.experiments import replace_section
from gossamer.node.heap import keep_freed_memory

PAGE = Path("docs/RESULTS.md")
RESULTS_FILE = Path("benchmarks/results/worth.jsonl")


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _parse(argv)
    set_up_trials()
    results = [_result_of(row, arguments) for row in arguments.selected]
    sections = {"worth": worth_table(results), "worth-baselines": baseline_table(results)}
    print("\n\n".join(sections.values()), flush=True)
    if arguments.selected == list(GPU_ROWS) and not (arguments.only or arguments.set):
        _write_sections(arguments.page, sections)
    missed = list(missed_targets(results))
    for message in missed:
        print(message, file=sys.stderr)
    return 1 if missed else 0


def _result_of(row: Row, arguments: argparse.Namespace) -> RowResult:
    seeds = arguments.seeds or row.workload.seeds
    skips_baselines = arguments.only == "swarms" or bool(arguments.set)
    baseline_trials = Trials(arguments.kept, run_missing=not skips_baselines)
    all_seeds = sorted({*row.workload.seeds, *seeds})
    baselines, same_optimizer = _baselines_of(row, baseline_trials, all_seeds), {}
    with contextlib.suppress(NotMeasured):
        same_optimizer = Baselines(row.workload, baseline_trials).with_optimizer_of(row.spec(1), all_seeds)
    if arguments.only == "baselines":
        outcomes = []
    elif arguments.set:
        outcomes = [swarms.outcome_with(row, seed, arguments.set) for seed in seeds]
    else:
        trials = Trials(arguments.kept, run_missing=True)
        outcomes = [swarms.stored_outcome(row, seed, trials) for seed in seeds]
    return RowResult(row, outcomes, baselines, same_optimizer)


def _write_sections(file: Path, sections: Mapping[str, str]) -> None:
    page = file.read_text(encoding="utf-8")
    for name, section in sections.items():
        page = replace_section(page, name, section, by="make worth")
    file.write_text(page, encoding="utf-8")


def set_up_trials() -> None:
    set_up_process()
    keep_freed_memory()
    torch.set_flush_denormal(True)  # Pythia's attention produces denormals, which CPUs process slowly.


def _baselines_of(row: Row, trials: Trials, seeds: Sequence[int]) -> dict[Baseline, list[float]]:
    """Return the row's baselines, leaving out a method whose trials are not all stored and may not be run."""
    baselines, losses = Baselines(row.workload, trials), {}
    with contextlib.suppress(NotMeasured):
        losses.update({best: baselines.losses(best, seeds) for best in baselines.alone()})
        if row.has_data_parallel:
            best = baselines.data_parallel(len(row.speeds))
            losses[best] = baselines.losses(best, seeds)
    return losses


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = ", ".join(row.name for row in ROWS)
    parser.add_argument(
        "--rows", nargs="+", metavar="PATTERN", help=f"by default 'gpu-*'. The rows are: {names}"
    )
    parser.add_argument("--seeds", nargs="+", type=int, metavar="N", help="by default, those of each row")
    parser.add_argument("--only", choices=("baselines", "swarms"), help="run only these trials")
    parser.add_argument(
        "--set",
        nargs="+",
        default=[],
        metavar="KEY=VALUE",
        help="spec keys to change in the swarms, as TOML; runs no baseline and stores nothing",
    )
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=RESULTS_FILE, help="the file of stored results")
    arguments = parser.parse_args(argv)
    patterns = arguments.rows or [row.name for row in GPU_ROWS]
    for pattern in patterns:
        if not any(fnmatchcase(row.name, pattern) for row in ROWS):
            parser.error(f"no row matches {pattern}. The rows are: {names}")
    arguments.selected = [row for row in ROWS if any(fnmatchcase(row.name, pattern) for pattern in patterns)]
    return arguments


if __name__ == "__main__":
    sys.exit(main())
