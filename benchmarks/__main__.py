"""``make bench``: run the performance benchmarks in sequence, and exit with code 1 if any misses its target."""

import sys
from collections.abc import Awaitable, Callable

import trio

from benchmarks.harness import Figure
from benchmarks.merge import codecs, duration
from benchmarks.network import blob_transfer
from benchmarks.sim import speed
from benchmarks.throughput import dashboard

BENCHMARKS: dict[str, Callable[[], Awaitable[list[Figure]]]] = {
    "shard-transfer": blob_transfer.measure,
    "codecs": codecs.measure,
    "dashboard": dashboard.measure,
    "global-merge": duration.measure,
    "simulation": speed.measure,
}


def main(names: list[str]) -> int:
    unknown = set(names) - set(BENCHMARKS)
    if unknown:
        print(f"no benchmark named {', '.join(sorted(unknown))}; choose from {', '.join(BENCHMARKS)}")
        return 2
    print(f"{'figure':<58} {'median':>10} {'unit':<8} {'min .. max':>18}   target")
    met = True
    for name in names or BENCHMARKS:
        try:
            figures = trio.run(BENCHMARKS[name])
        except (Exception, SystemExit) as error:  # One failure must not stop the other benchmarks.
            print(f"{name} could not be measured: {error or type(error).__name__}", flush=True)
            met = False
            continue
        for figure in figures:
            print(figure.line(), flush=True)
            met = met and figure.met is not False
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
