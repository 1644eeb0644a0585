"""How much of its speed a trainer keeps while its node merges, with a core to spare. Needs root and two cores.

    python -m benchmarks.throughput.overlap [--pairs 400] [--only program|built-in] [--traffic with|without] [--idle]

Two members in network namespaces merge the default run's model as often as their 20 Mbit/s lines allow. The measured
member's training thread has one core, and everything else shares the other. In a second run, its node also sends and
receives 100 MB/s. The held-out curve is off, because it has a time budget of its own.

A virtual machine's speed changes from second to second. Short windows therefore alternate with windows in which both
nodes are suspended, so that the same process trains undisturbed. The first figure compares their steps per second.
The second compares the share of the time that went into the steps' arithmetic, which is far less noisy, but does not
see slower arithmetic. The exit code is 1 if the first figure is below 0.99, or below 0.97 with the traffic.

Virtual cores may share hardware, so that any work on one slows the other. A control without Gossamer shows by how much.
To keep that out of the comparison, an identical but unrelated swarm uses the other core while the nodes are suspended,
unless you pass --idle. The homes are in shared memory, because emulating a disk takes time from both virtual cores.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import psutil
import torch
from msgspec.structs import replace

from benchmarks.shaped_links import Daemon, ShapedHost, shaped_hosts
from benchmarks.throughput.timed_trainer import SPEC
from gossamer.loop.discovery import find_tensors
from gossamer.node.daemon.control.socket import NoDaemon, call
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.status import NodeStatus
from gossamer.node.trainer.shared_buffer import SHARED_MEMORY
from gossamer.training.models.builtin.gpt import GPT
from gossamer.training.spec.defaults import custom_run
from gossamer.training.spec.models import CustomSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id
from gossamer.training.spec.tensor_table import pack_table

MBIT_PER_S = 20
MERGING_S, SUSPENDED_S = 0.3, 0.35
SPILL_S = 0.05
"""Time lost at the start of a suspension is charged to merging, because the trainer may still be serving a command."""
BATCHES = 25
CONTROL_PAIRS_MAX = 50
START_S_MAX = 120.0
KEPT_MIN = {False: 0.99, True: 0.97}
"""The targets, without and with the traffic."""
BUSY_PROGRAM = "import numpy\nvalues = numpy.ones(4_000_000, 'f')\nwhile True: values += sum(range(100_000))"
TRAINER = "benchmarks.throughput.timed_trainer"


def spec_of(kind: str) -> RunSpec:
    if kind == "built-in":
        return SPEC
    entries = [each.entry for each in find_tensors(GPT(SPEC.model, torch.Generator()), ()).merged]
    size = sum(entry.size for entry in entries)
    return custom_run(SPEC.name, CustomSpec(tensors=pack_table(entries), parameters=size))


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


class Steps:
    def __init__(self, file: Path) -> None:
        self._ends_s, cpu_s = np.loadtxt(file).T
        self._totals = {"steps per second": np.arange(len(cpu_s)), "share in arithmetic": cpu_s.cumsum()}

    def report(self, edges_s: Sequence[float]) -> float:
        """Print both figures and return the first. ``edges_s`` divide the windows: quiet, merging, ..., quiet."""
        ratios, undiluted = [], (MERGING_S + SPILL_S) / MERGING_S
        for name, total in self._totals.items():
            rates = np.diff(np.interp(edges_s, self._ends_s, total)) / np.diff(edges_s)
            merging, quiet = rates[1::2], (rates[:-1:2] + rates[2::2]) / 2
            changes = undiluted * (merging - quiet) / quiet.mean()
            # Neighbouring pairs share a quiet window, so the error is estimated from batches of them.
            batches = [batch.mean() for batch in np.array_split(changes, min(BATCHES, len(changes)))]
            error = np.std(batches, ddof=1) / np.sqrt(len(batches))
            ratios.append(1 + changes.mean())
            print(f"  {name:<20} {ratios[-1]:.4f} ± {error:.4f} (standard error)", flush=True)
        return ratios[0]


def alternate(
    processes: Sequence[psutil.Process], pairs: int, substitutes: Sequence[psutil.Process] = ()
) -> list[float]:
    """Run ``processes`` and ``substitutes`` in turn. Return the edges of the windows that the former did not affect."""
    edges_s = []
    try:
        for _ in range(pairs + 1):
            switch(processes, substitutes)
            time.sleep(SPILL_S)
            edges_s.append(time.perf_counter())
            time.sleep(SUSPENDED_S - SPILL_S)
            edges_s.append(time.perf_counter())
            switch(substitutes, processes)
            time.sleep(MERGING_S)
    finally:
        switch((), [*processes, *substitutes])
    return edges_s


def switch(suspended: Sequence[psutil.Process], resumed: Sequence[psutil.Process]) -> None:
    for process in suspended:
        process.suspend()
    for process in resumed:
        process.resume()


class Pair(NamedTuple):
    founder: Daemon
    processes: list[psutil.Process]
    """The nodes and their children, except the founder's trainer."""


@contextlib.contextmanager
def merging_pair(
    hosts: Sequence[ShapedHost], folder: Path, spec: RunSpec, environment: dict[str, str]
) -> Iterator[Pair]:
    """Start two members and wait until they merge. ``environment`` is the founder's."""
    with (
        member(hosts[0], folder, spec, environment, None) as founder,
        member(hosts[1], folder, spec, {}, founder) as other,
    ):
        deadline_s = time.perf_counter() + START_S_MAX
        while (status := status_of(other)).merges < 5 or len(status.last_merge.contributors) < 2:
            if time.perf_counter() > deadline_s:
                raise SystemExit(f"the members do not merge: {other.log_tail()}")
            time.sleep(0.5)
        traffic = [child for child in founder.process.children() if TRAINER not in child.cmdline()]
        yield Pair(founder, [founder.process, *traffic, other.process, *other.process.children()])


def bytes_moved(file: Path) -> int:
    return int(file.read_text().split()[-1]) if file.exists() else 0


def measure(kind: str, pairs: int, *, with_traffic: bool, idle: bool) -> bool:
    """Print the share of its speed that the trainer keeps, and return whether it meets the target."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=SHARED_MEMORY)))
        hosts, spec = stack.enter_context(shaped_hosts([MBIT_PER_S] * 4)), spec_of(kind)
        steps_file, traffic_file = folder / "steps", folder / "traffic"

        def traffic(file: Path) -> dict[str, str]:
            return {"TRAFFIC_FILE": str(file)} if with_traffic else {}

        substitutes = []
        if not idle:
            unrelated = merging_pair(
                hosts[2:], folder, replace(spec, name="unrelated"), traffic(folder / "unrelated")
            )
            substitutes = stack.enter_context(unrelated).processes
        own = {"STEPS_FILE": str(steps_file)} | traffic(traffic_file)
        ours, processes = stack.enter_context(merging_pair(hosts[:2], folder, spec, own))
        before, moved = status_of(ours), bytes_moved(traffic_file)
        edges_s = alternate(processes, pairs, substitutes)
        after, moved = status_of(ours), bytes_moved(traffic_file) - moved
        steps, active_s = Steps(steps_file), (pairs + 1) * MERGING_S
    print(
        f"{kind}, per second that the nodes ran: {(after.merges - before.merges) / active_s:.1f} merges,"
        f" {8e-6 * (after.bytes_sent - before.bytes_sent) / active_s:.1f} Mbit up, {1e-6 * moved / active_s:.0f} MB"
        f" besides. {(after.step - before.step) / (edges_s[-1] - edges_s[0]):.0f} steps/s"
    )
    return steps.report(edges_s) >= KEPT_MIN[with_traffic]


def control(pairs: int) -> None:
    """Print what a loop without Gossamer keeps while an unrelated process works on the other core."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        environment = os.environ | {"STEPS_FILE": str(file := Path(name) / "steps"), "OMP_NUM_THREADS": "1"}
        loop = subprocess.Popen(
            [sys.executable, "-m", TRAINER, "alone"], stdout=subprocess.PIPE, env=environment
        )
        stack.callback(loop.kill)
        loop.stdout.readline()
        busy = psutil.Popen([sys.executable, "-c", BUSY_PROGRAM])
        stack.callback(busy.kill)
        time.sleep(2.0)
        print("control: no Gossamer, and an unrelated busy process on the other core")
        edges_s = alternate([busy], pairs)
        Steps(file).report(edges_s)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--pairs", type=int, default=400)
    parser.add_argument(
        "--idle", action="store_true", help="leave the other core idle while the nodes are suspended"
    )
    parser.add_argument("--only", choices=("program", "built-in"))
    parser.add_argument("--traffic", choices=("with", "without"), help="measure only this case")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {1})
    kinds = [arguments.only] if arguments.only else ["program", "built-in"]
    loads = [arguments.traffic == "with"] if arguments.traffic else [False, True]
    met = [
        measure(kind, arguments.pairs, with_traffic=traffic, idle=arguments.idle)
        for kind in kinds
        for traffic in loads
    ]
    control(min(arguments.pairs, CONTROL_PAIRS_MAX))
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())
