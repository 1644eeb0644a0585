"""Measure how many machines a swarm is worth in pretraining.

    python -m benchmarks.quality.pretraining [--rows NAME ...] [--seeds N ...] [--batch N] [--rate X] [--tune]

Production nodes merge at real size for a few rotations. A replay then trains a tiny model at the measured times,
with the real model's number of steps. Results are stored by their specs, so an interrupted run resumes.
After changing the code, pass a new file to --kept.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.quality.pretraining.report import Report
from benchmarks.quality.pretraining.rows import ROWS
from benchmarks.quality.worth.__main__ import set_up_trials

SEEDS = (21, 22)
"""No default was chosen on these."""
KEPT = Path("benchmarks/results/pretraining.jsonl")


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, metavar="N")
    parser.add_argument(
        "--rate", type=float, help="the swarm's learning rate, relative to the planner's rule"
    )
    parser.add_argument("--batch", type=int, help="a member's batch, relative to the planner's rule")
    parser.add_argument(
        "--tune", action="store_true", help="search for the swarm's batch and rate, on the tuning seed"
    )
    parser.add_argument(
        "--set", nargs="+", default=[], metavar="KEY=VALUE", help="spec keys to change, as TOML"
    )
    parser.add_argument(
        "--data-parallel", action="store_true", help="compare with an infinitely fast network"
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the rows' loss curves as an SVG")
    parser.add_argument("--kept", type=Path, default=KEPT)
    arguments = parser.parse_args(argv)
    set_up_trials()
    report = Report(arguments.kept, arguments.seeds)
    rows = {}
    for name in arguments.rows:
        row = replace(ROWS[name], changes=tuple(arguments.set))
        row = replace(row, batch=arguments.batch or row.batch, rate=arguments.rate or row.rate)
        if arguments.tune:
            row = row.tuned(name, arguments.kept)
            print(f"{name}: batch {row.batch}, rate {row.rate:g}")
        rows[name] = row
        report.add_swarm(name, row)
        if arguments.data_parallel:
            report.add_data_parallel(name, row)
    print(report.tables())
    if arguments.plot:
        report.plot(rows, arguments.plot)


if __name__ == "__main__":
    main()
