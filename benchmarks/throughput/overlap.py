"""How much of its speed a trainer keeps while its node merges, with a core to spare. Needs root and two cores.

    python -m benchmarks.throughput.overlap [--pairs 20] [--only program|built-in]

Two members in network namespaces merge the default run's model as often as their 20 Mbit/s lines allow. The measured
member's training thread has one core, and everything else shares the other. In a second run, its node also sends and
receives 100 MB/s. Windows alternate with windows in which both nodes are suspended, so that the same process trains
undisturbed. The held-out curve is off, because it has a time budget of its own.
"""

from __future__ import annotations

import argparse
import bisect
import contextlib
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

import psutil
import torch
from msgspec.structs import replace

from benchmarks.shaped_links import Daemon, ShapedHost, shaped_hosts
from benchmarks.throughput.timed_trainer import SPEC
from gossamer.loop.discovery import find_tensors
from gossamer.loop.frozen import frozen_digests
from gossamer.node.daemon.control.socket import NoDaemon, call
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.status import NodeStatus
from gossamer.training.models.gpt import GPT
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id
from gossamer.training.spec.tensor_table import pack_table

MBIT_PER_S = 20
SUSPENDED_S, SETTLE_S, MERGING_S = 1.5, 0.7, 2.0
"""A suspension must be shorter than the time after which a node takes its program for stalled."""
START_S_MAX = 120.0
KEPT_MIN = {False: 0.99, True: 0.97}
"""The targets, without and with the traffic."""
TRAINER = "benchmarks.throughput.timed_trainer"


def spec_of(kind: str) -> RunSpec:
    if kind == "built-in":
        return replace(SPEC, train=replace(SPEC.train, steps=20_000))
    entries = [each.entry for each in find_tensors(GPT(SPEC.model, torch.Generator()), ()).merged]
    size = sum(entry.size for entry in entries)
    return custom_run(
        SPEC.name, CustomSpec(tensors=pack_table(entries), parameters=size, frozen=frozen_digests([]))
    )


def status_of(daemon: Daemon) -> NodeStatus:
    deadline_s = time.perf_counter() + START_S_MAX
    while time.perf_counter() < deadline_s:
        with contextlib.suppress(NoDaemon):
            return call(Home.at(daemon.home).control_socket, "status", result_type=NodeStatus)
        time.sleep(0.2)
    raise SystemExit(f"a node did not start: {daemon.log_tail()}")


@contextlib.contextmanager
def member(
    host: ShapedHost, folder: Path, spec: RunSpec, environment: dict[str, str], founder: Daemon | None
) -> Iterator[Daemon]:
    """Start a node and, in a run of programs, its program."""
    run = run_id(spec)
    arguments = ["--run", run.hex(), *(["--bootstrap", founder.address] if founder else [])]
    daemon = Daemon(host, folder, arguments, core=1, program=("-m", "benchmarks.throughput.busy_node"))
    (run_folder := Home.at(daemon.home).run_folder(run)).mkdir()
    (run_folder / SPEC_FILE).write_bytes(canonical_bytes(spec))
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(
            os.environ, environment, GOSSAMER_MEASURE="", GOSSAMER_UPNP="false", OMP_NUM_THREADS="1"
        ):
            stack.enter_context(daemon)
            status_of(daemon)
            if spec.is_custom:
                command = ["ip", "netns", "exec", host.namespace, sys.executable, "-m", TRAINER]
                where = run.hex() if founder else spec.name
                program = subprocess.Popen(
                    [*command, where, daemon.home], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
                )
                stack.callback(program.kill)
                assert program.stdout.readline(), daemon.log_tail()
        yield daemon


def steps_per_s(times: Sequence[float], start_s: float, end_s: float) -> float:
    """Return the rate of the steps that began and ended within the window."""
    inside = times[bisect.bisect(times, start_s) : bisect.bisect(times, end_s)]
    return (len(inside) - 1) / (inside[-1] - inside[0])


def window(seconds: float) -> tuple[float, float]:
    began_s = time.perf_counter()
    time.sleep(seconds)
    return began_s, time.perf_counter()


def suspended_window(processes: Sequence[psutil.Process]) -> tuple[float, float]:
    for process in processes:
        process.suspend()
    try:
        return window(SUSPENDED_S)
    finally:
        for process in processes:
            process.resume()


def bytes_moved(file: Path) -> int:
    return int(file.read_text().split()[-1]) if file.exists() else 0


def measure(kind: str, pairs: int, *, with_traffic: bool) -> bool:
    """Print the share of its speed that the trainer keeps, and return whether it meets the target."""
    with tempfile.TemporaryDirectory() as name, shaped_hosts([MBIT_PER_S] * 2) as hosts:
        folder, spec = Path(name), spec_of(kind)
        steps_file, traffic_file = folder / "steps", folder / "traffic"
        own = {"STEPS_FILE": str(steps_file)} | ({"TRAFFIC_FILE": str(traffic_file)} if with_traffic else {})
        with (
            member(hosts[0], folder, spec, own, None) as ours,
            member(hosts[1], folder, spec, {}, ours) as other,
        ):
            while (status := status_of(other)).merges < 5 or len(status.last_merge.contributors) < 2:
                time.sleep(0.5)
            traffic = [child for child in ours.process.children() if TRAINER not in child.cmdline()]
            others = [ours.process, *traffic, other.process, *other.process.children()]
            before, quiet, merging, moved = status_of(ours), [suspended_window(others)], [], 0
            for _ in range(pairs):
                time.sleep(SETTLE_S)
                moved -= bytes_moved(traffic_file)
                merging.append(window(MERGING_S))
                moved += bytes_moved(traffic_file)
                quiet.append(suspended_window(others))
            after = status_of(ours)
            times = list(map(float, steps_file.read_text().split()))
            node_mb = ours.process.memory_full_info().uss / 1e6, ours.process.memory_info().rss / 1e6
    alone = [steps_per_s(times, *each) for each in quiet]
    kept = [steps_per_s(times, *each) / statistics.fmean(alone[n : n + 2]) for n, each in enumerate(merging)]
    mean, error, active_s = (
        statistics.fmean(kept),
        statistics.stdev(kept) / math.sqrt(pairs),
        pairs * (SETTLE_S + MERGING_S),
    )
    print(
        f"{kind:<8} keeps {mean:.4f} ± {error:.4f} (standard error; median {statistics.median(kept):.4f};"
        f" at least {KEPT_MIN[with_traffic]}) of {statistics.median(alone):.1f} steps/s, with"
        f" {(after.merges - before.merges) / active_s:.1f} merges/s,"
        f" {8e-6 * (after.bytes_sent - before.bytes_sent) / active_s:.1f} Mbit/s up"
        f" and {1e-6 * moved / pairs / MERGING_S:.0f} MB/s besides;"
        f" node {node_mb[1]:.0f} MB ({node_mb[0]:.0f} private)",
        flush=True,
    )
    return mean >= KEPT_MIN[with_traffic]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--pairs", type=int, default=20)
    parser.add_argument("--only", choices=("program", "built-in"))
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {1})
    kinds = [arguments.only] if arguments.only else ["program", "built-in"]
    met = [
        measure(kind, arguments.pairs, with_traffic=traffic) for kind in kinds for traffic in (False, True)
    ]
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())
