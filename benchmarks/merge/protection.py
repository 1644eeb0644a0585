"""Measures what the protection against faulty members adds to a merge's time and bytes, among real nodes.

    python -m benchmarks.merge.protection [--rounds 3]

Four nodes on this machine merge ten million values, as in ``benchmarks.merge.duration``: without ``merge.robust``, as
a private run and as a public one, in turn. Loopback makes a merge CPU-bound, which is the worst case for the checks.
The exit code is 1 if a private run's median takes more than 15% longer.
"""

import argparse
import statistics
import sys

import trio

from benchmarks.merge.duration import RULES, MergeCosts, measure_merges

NODES, MILLIONS, MERGES = 4, 10, 8
ADDED_MAX = 0.15


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    results: dict[str, list[MergeCosts]] = {rules: [] for rules in RULES}
    for _ in range(parser.parse_args().rounds):
        for rules, runs in results.items():
            runs.append(trio.run(measure_merges, NODES, MILLIONS, "nf2", MERGES, rules))
    medians = {}
    for rules, runs in results.items():
        seconds = [each for run in runs for each in run.seconds]
        low, medians[rules], high = statistics.quantiles(seconds)
        print(
            f"{rules:<8} {medians[rules]:.3f} s (quartiles {low:.3f} and {high:.3f}),"
            f" {medians[rules] / medians['plain']:.2f} times plain;"
            f" per node {statistics.mean(run.sent_mb for run in runs):.1f} MB sent"
            f" and {statistics.mean(run.cpu_s for run in runs):.2f} s of CPU time"
        )
    return int(medians["private"] > (1 + ADDED_MAX) * medians["plain"])


if __name__ == "__main__":
    sys.exit(main())
