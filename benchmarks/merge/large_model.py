"""Measures merges of 600 million fully trained parameters between two nodes, against torchft and a smaller model.

    python -m benchmarks.merge.large_model --rivals FOLDER [--millions SMALL LARGE] [--merges N]

It needs 24 GB of free memory and 40 GB of disk.
Inner steps are simulated, as in ``benchmarks.merge.duration``. The weights are in host memory, but the gradient and
the optimizer state are not, as if they were on a GPU.
"""

import argparse
import os
import statistics
from collections.abc import Sequence
from pathlib import Path

import trio

from benchmarks.merge import off_host
from benchmarks.merge.averaging_rivals import torchft_s
from benchmarks.merge.duration import LARGE_MERGES, MODELS, MergeCosts, measure_merges

NODES = 2
TIMES_TORCHFT_MAX, ALL_MEMORY_GB_MAX, SWARM_BYTES_MAX = 2.0, 24.0, 12.0


def _spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def _ns_per_value(costs: MergeCosts) -> float:
    return 1e9 * statistics.median(costs.seconds) / costs.parameters


def _measure(millions: int, merges: int, rivals: Path) -> tuple[MergeCosts, float]:
    """Measure and print one size. Return the costs, and their time as a multiple of torchft's."""
    costs = trio.run(measure_merges, NODES, millions, "nf2", merges)
    theirs = torchft_s(rivals, nodes=NODES, values=costs.parameters, rounds=merges)
    print(
        f"{costs.parameters:,} values: {_spread(costs.seconds)} s, torchft {_spread(theirs)} s;"
        f" per node {costs.cpu_s:.2f} s of CPU time, {costs.memory.private / 1e9:.2f} GB private,"
        f" {costs.memory.resident / 1e9:.2f} GB with mapped files, longest pause {costs.pause_s:.2f} s",
        flush=True,
    )
    return costs, statistics.median(costs.seconds) / statistics.median(theirs)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rivals", type=Path, metavar="FOLDER", required=True)
    parser.add_argument("--millions", type=int, nargs=2, default=[133, 600], choices=MODELS)
    parser.add_argument("--merges", type=int, default=LARGE_MERGES)
    arguments = parser.parse_args()
    os.environ[off_host.VARIABLE] = "1"
    (small, _), (large, times) = (
        _measure(size, arguments.merges, arguments.rivals) for size in arguments.millions
    )
    growth = (large.memory.private - small.memory.private) / (large.parameters - small.parameters)
    figures = {
        "times torchft's time": (times, TIMES_TORCHFT_MAX),
        "GB of private and shared memory, both nodes": (
            large.memory.all_unevictable / 1e9,
            ALL_MEMORY_GB_MAX,
        ),
        "ns per value": (_ns_per_value(large), _ns_per_value(small)),
        "private bytes per value": tuple(costs.memory.private / costs.parameters for costs in (large, small)),
        "resident bytes per value": tuple(
            costs.memory.resident / costs.parameters for costs in (large, small)
        ),
        "private bytes per further value, besides the weights": (
            growth - off_host.WEIGHT_BYTES,
            SWARM_BYTES_MAX,
        ),
    }
    for name, (value, bound) in figures.items():
        print(f"{value:6.2f} {name} (at most {bound:.2f}: {'met' if value <= bound else 'MISSED'})")


if __name__ == "__main__":
    main()
