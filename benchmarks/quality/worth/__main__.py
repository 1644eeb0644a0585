"""Measure how many machines a swarm is worth, and write the table to docs/RESULTS.md.

    python -m benchmarks.quality.worth [--rows PATTERN ...] [--seeds N ...]
        [--set KEY=VALUE ...] [--page FILE] [--kept FILE]

A swarm's worth is the time that one tuned machine needs to reach the swarm's held-out loss, divided by the
swarm's time. Results are stored in benchmarks/results/worth.jsonl (``benchmarks.stored_results``), so an interrupted
run resumes, and several processes can work on different rows. The page is written only by a run of the
default rows.
"""

import argparse
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import torch

from benchmarks.quality.trials import set_up_process
from benchmarks.quality.worth import swarms
from benchmarks.quality.worth.baselines import Rival
from benchmarks.quality.worth.report import RowResult, rival_table, worth_table
from benchmarks.quality.worth.rows import PUBLISHED_ROWS, ROWS, Row
from benchmarks.quality.worth.store import Trials
from benchmarks.sim.experiments import replace_section
from gossamer.node.heap import keep_freed_memory

PAGE = Path("docs/RESULTS.md")
RESULTS_FILE = Path("benchmarks/results/worth.jsonl")


def main(argv: Sequence[str] | None = None) -> None:
    arguments = _parse(argv)
    set_up_trials()
    trials = Trials(arguments.kept)
    results = [_result_of(row, trials, arguments) for row in arguments.selected]
    table = worth_table(results)
    print(f"{table}\n\n{rival_table(results)}", flush=True)
    if not (arguments.rows or arguments.seeds or arguments.set):
        page = arguments.page.read_text(encoding="utf-8")
        arguments.page.write_text(replace_section(page, "worth", table, by="make worth"), encoding="utf-8")


def _result_of(row: Row, trials: Trials, arguments: argparse.Namespace) -> RowResult:
    seeds = arguments.seeds or row.seeds
    outcomes = {seed: swarms.stored_outcome(row, seed, trials, arguments.set) for seed in seeds}
    return RowResult(row, outcomes, Rival(row, trials))


def set_up_trials() -> None:
    set_up_process()
    keep_freed_memory()
    torch.set_flush_denormal(True)  # Pythia's attention produces denormals, which CPUs process slowly.


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = ", ".join(row.name for row in ROWS)
    parser.add_argument(
        "--rows", nargs="+", metavar="PATTERN", help=f"by default, the published ones. The rows are: {names}"
    )
    parser.add_argument("--seeds", nargs="+", type=int, metavar="N", help="by default, those of each row")
    parser.add_argument(
        "--set",
        nargs="+",
        default=[],
        metavar="KEY=VALUE",
        help="spec keys to change in the swarms, as TOML",
    )
    parser.add_argument("--page", type=Path, default=PAGE)
    parser.add_argument("--kept", type=Path, default=RESULTS_FILE, help="the file of stored results")
    arguments = parser.parse_args(argv)
    patterns = arguments.rows or [row.name for row in PUBLISHED_ROWS]
    for pattern in patterns:
        if not any(fnmatchcase(row.name, pattern) for row in ROWS):
            parser.error(f"no row matches {pattern}. The rows are: {names}")
    arguments.selected = [row for row in ROWS if any(fnmatchcase(row.name, pattern) for pattern in patterns)]
    return arguments


if __name__ == "__main__":
    main()
