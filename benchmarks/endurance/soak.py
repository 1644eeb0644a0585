"""Soak test: run a swarm under continuous faults, and watch two undisturbed members for leaks.

    python -m benchmarks.endurance.soak [--minutes N] [--seed N] [--folder DIR]

Eight real processes on loopback train and merge every 100 steps. Every 20 to 40 s, one of six is
killed, stopped cleanly or paused, and later resumed. At least five are always up, so there is always a
quorum. The other two are observers and are never disturbed.

The test measures the gaps between merges and whether two members ever hold different weights for one merge.
After a warm-up of a fifth of the time, it also measures the observers' memory, open files and tasks. Each
sample is a line in ``FOLDER/soak.jsonl``. The exit code is 1 if a target is missed.
"""

import argparse
import itertools
import os
import random
import signal
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.request import urlopen

import msgspec
import psutil
import trio
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness import Figure
from gossamer.cli.testnet.node_process import NodeProcess, free_ports

NODES, OBSERVERS, UP_MIN = 8, 2, 5
PAUSE_S = (20.0, 40.0)
DOWN_S = (5.0, 60.0)
FROZEN_S = (5.0, 30.0)
SAMPLE_S = 5.0
START_S_MAX = 180.0
WARM_UP_SHARE = 0.2
GAP_S_MAX = 60.0
SLOPE_MB_PER_H_MAX = 5.0
GROWTH_MAX = 10
"""The allowed growth in open files and in tasks, between the medians of the first and last quarter after warm-up."""

SPEC = """
name = "soak"
[model]
layers = 1
width = 32
heads = 2
context = 32
[data]
held_out_bytes = 16384
[train]
steps = 1000000
batch = 4
[exchange]
every_steps = 100
[merge]
wait_s_max = 10
"""


class ObserverSample(msgspec.Struct, frozen=True):
    """An observer's resource use and merge height at one moment."""

    at_s: float
    name: str
    memory_bytes: int
    files: int
    tasks: int
    height: int


class SoakMonitor:
    """Collects samples and computes the figures from them."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.samples: list[ObserverSample] = []
        self.hashes: dict[str, dict[str, str]] = {}
        """The weights hash by merge record and member."""
        self.merged_s: list[float] = []

    async def poll(self, nodes: Sequence[NodeProcess], ports: Sequence[int], began_s: float) -> None:
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.refresh)
        at_s = trio.current_time() - began_s
        for node in nodes:
            merge = node.status.last_merge if node.status is not None else None
            if merge is not None:
                self.hashes.setdefault(merge.record, {})[node.name] = merge.weights_hash
        for node, port in zip(nodes[:OBSERVERS], ports, strict=True):
            sample = await self._sample_observer(node, port, at_s)
            if node is nodes[0] and sample.height > max((each.height for each in self.samples), default=0):
                self.merged_s.append(at_s)
            self.samples.append(sample)
            with self._file.open("ab") as out:
                out.write(msgspec.json.encode(sample) + b"\n")

    async def _sample_observer(self, node: NodeProcess, port: int, at_s: float) -> ObserverSample:
        def scrape() -> str:
            with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
                text: str = answer.read().decode()
                return text

        metrics = {
            sample.name: sample.value
            for family in text_string_to_metric_families(await trio.to_thread.run_sync(scrape))
            for sample in family.samples
        }
        family = [process := psutil.Process(node.row().pid), *process.children()]
        return ObserverSample(
            at_s,
            node.name,
            sum(each.memory_info().rss for each in family),
            sum(each.num_fds() for each in family),
            int(metrics["gossamer_trio_tasks"]),
            int(metrics.get("gossamer_merge_height", 0)),
        )

    @property
    def unequal(self) -> int:
        """The number of merges for which two members hold different weights."""
        return sum(len(set(hashes.values())) > 1 for hashes in self.hashes.values())

    def gap_s(self, until_s: float) -> float:
        """Return the longest time without a merge, including the current gap."""
        moments = [0.0, *self.merged_s, until_s]
        gaps = (later - earlier for earlier, later in itertools.pairwise(moments))
        return max(gaps)

    def figures(self, until_s: float) -> list[Figure]:
        figures = [
            Figure("merges", "", (float(len(self.hashes)),)),
            Figure("longest time without a merge", "s", (self.gap_s(until_s),), at_most=GAP_S_MAX),
            Figure("merges with unequal weights", "", (float(self.unequal),), at_most=0),
        ]
        for name in sorted({sample.name for sample in self.samples}):
            warm = [
                sample
                for sample in self.samples
                if sample.name == name and sample.at_s >= WARM_UP_SHARE * until_s
            ]
            slope = statistics.linear_regression(
                [sample.at_s / 3600 for sample in warm], [sample.memory_bytes / 1e6 for sample in warm]
            ).slope
            memory = tuple(sample.memory_bytes / 1e6 for sample in warm)
            figures += [
                Figure(f"{name}: memory", "MB", memory),
                Figure(f"{name}: memory growth", "MB/h", (slope,), at_most=SLOPE_MB_PER_H_MAX),
                _growth(f"{name}: open files", [sample.files for sample in warm]),
                _growth(f"{name}: tasks", [sample.tasks for sample in warm]),
            ]
        return figures


def _growth(name: str, counts: Sequence[int]) -> Figure:
    quarter = max(1, len(counts) // 4)
    before, after = statistics.median(counts[:quarter]), statistics.median(counts[-quarter:])
    return Figure(f"{name}, growth from {before:g}", "", (after - before,), at_most=GROWTH_MAX)


class FaultInjector:
    """Kills, stops or pauses random members other than the observers, and later brings them back."""

    def __init__(self, nodes: Sequence[NodeProcess], rng: random.Random) -> None:
        self._nodes = nodes
        self._rng = rng
        self._away: set[str] = set()
        self.count = 0

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(self._rng.uniform(*PAUSE_S))
                candidates = [node for node in self._nodes[OBSERVERS:] if node.name not in self._away]
                if len(self._nodes) - len(self._away) <= UP_MIN or not candidates:
                    continue
                victim = self._rng.choice(candidates)
                self._away.add(victim.name)
                self.count += 1
                nursery.start_soon(self._inject, victim, self._rng.choice(["kill", "stop", "pause"]))

    async def _inject(self, node: NodeProcess, kind: str) -> None:
        pid = node.row().pid
        if kind == "pause" and pid is not None:
            os.kill(pid, signal.SIGSTOP)
            await trio.sleep(self._rng.uniform(*FROZEN_S))
            os.kill(pid, signal.SIGCONT)
        else:
            await trio.to_thread.run_sync(node.kill if kind == "kill" else node.terminate)
            await trio.sleep(self._rng.uniform(*DOWN_S))
            await trio.to_thread.run_sync(node.kill)  # In case the clean stop has not finished.
            node.start([other.address for other in self._nodes if other is not node and other.up])
        self._away.discard(node.name)


async def soak(seconds: float, seed: int, folder: Path) -> list[Figure]:
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC)
    *ports, first, second = free_ports(NODES + OBSERVERS)
    nodes = [
        NodeProcess(
            folder, f"n{number}", port=port, part=f"{number}/{NODES}", spec_file=spec_file, alone=False
        )
        for number, port in enumerate(ports, start=1)
    ]
    for node, port in zip(nodes, (first, second), strict=False):
        node.home.create()
        node.home.config_file.write_text(f'metrics_listen = "127.0.0.1:{port}"\n')
    monitor, injector = SoakMonitor(folder / "soak.jsonl"), FaultInjector(nodes, random.Random(seed))
    try:
        for node in nodes:
            node.start([nodes[0].address] if node is not nodes[0] else [])
        with trio.fail_after(START_S_MAX):
            while any(node.state == "starting" for node in nodes):
                for node in nodes:
                    await node.refresh()
                await trio.sleep(1.0)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(injector.run)
            report_at_s = 0.0
            while (now_s := trio.current_time() - began_s) < seconds:
                await monitor.poll(nodes, (first, second), began_s)
                if now_s >= report_at_s:
                    up = sum(node.up for node in nodes)
                    print(
                        f"{now_s / 60:5.1f} min: {len(monitor.hashes)} merges, {injector.count} faults, {up} up,"
                        f" longest gap {monitor.gap_s(now_s):.0f} s, unequal {monitor.unequal}",
                        flush=True,
                    )
                    report_at_s += 60.0
                await trio.sleep(SAMPLE_S)
            nursery.cancel_scope.cancel()
        return [Figure("faults", "", (float(injector.count),)), *monitor.figures(seconds)]
    finally:
        for node in nodes:
            pid = node.row().pid
            if pid is not None:
                os.kill(pid, signal.SIGCONT)
            node.kill()


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=45.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, help="where homes, logs and soak.jsonl are kept")
    arguments = parser.parse_args()
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="gossamer-soak-"))
    folder.mkdir(parents=True, exist_ok=True)
    print(f"in {folder}", flush=True)
    figures = trio.run(soak, 60 * arguments.minutes, arguments.seed, folder)
    for figure in figures:
        print(figure.line())
    return 0 if all(figure.met is not False for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
