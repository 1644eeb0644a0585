"""Compare the time remaining that real nodes report with the time that they then take.

    python -m benchmarks.quality.time_remaining FOLDER [OPTION ...]

This runs ``gossamer testnet up`` in the new ``FOLDER`` with the given options, and prints each node's errors after the
first tenth of its run. An error in the last minute is relative to a minute, because any error is large against a time
that approaches zero. The exit code is 1 if one exceeds 20%. The estimates are kept in ``FOLDER/estimates.json``.
"""

import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import call
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

POLL_S = 1.0
REMAINING_S_MIN = 60.0
ERROR_MAX = 0.2


class Estimate(NamedTuple):
    at_s: float
    step: int
    remaining_s: float


def watch(folder: Path, options: Sequence[str]) -> dict[str, list[Estimate]]:
    """Return each node's estimates from its first step until it has finished. A missing estimate counts as 0."""
    estimates = defaultdict(list)
    command = [sys.executable, "-m", "gossamer", "testnet", "up", "--dir", str(folder), *options]
    with subprocess.Popen(command) as testnet:
        while testnet.poll() is None:
            for home in filter(Path.is_dir, sorted(folder.glob("node-*"))):
                with contextlib.suppress(GossamerError):  # The node is starting or has stopped.
                    status = call(Home.at(home).control_socket, "status", result_type=NodeStatus)
                    if status.step and status.phase in ("training", "merging"):
                        estimate = Estimate(time.perf_counter(), status.step, status.remaining_s or 0.0)
                        estimates[home.name].append(estimate)
            time.sleep(POLL_S)
    if testnet.returncode or not estimates:
        raise SystemExit("the testnet failed, or took no steps")
    return estimates


def errors_of(estimates: Sequence[Estimate]) -> list[float]:
    began_s, ended_s = estimates[0].at_s, estimates[-1].at_s
    return [
        abs(at_s + remaining_s - ended_s) / max(ended_s - at_s, REMAINING_S_MIN)
        for at_s, _, remaining_s in estimates
        if at_s >= began_s + (ended_s - began_s) / 10
    ]


def main(folder: Path, options: Sequence[str]) -> int:
    estimates, worst = watch(folder, options), 0.0
    (folder / "estimates.json").write_text(json.dumps(estimates))
    for name, own in sorted(estimates.items()):
        errors = errors_of(own)
        worst = max(worst, *errors)
        print(
            f"{name}: {own[-1].at_s - own[0].at_s:.0f} s, median error {statistics.median(errors):.1%},"
            f" largest {max(errors):.1%}"
        )
    return int(worst > ERROR_MAX)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        raise SystemExit(__doc__)
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
