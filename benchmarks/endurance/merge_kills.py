"""Kill, stop and restart five real nodes in turn while they merge almost continuously.

    python -m benchmarks.endurance.merge_kills [--kills N] [--stops] [--small] [--seed N]
        [--earlier COMMIT|CHECKOUT]

The model has ten million parameters, so most merge results are not on disk and must be recomputed. With
``--earlier``, two of the five nodes run that version, which must have the same recipe. With
``--stops``, nodes of each version also stop cleanly after the kills, alone and in groups, and return once the
rest have merged without them.

The exit code is 1 if a target is missed. A node that does not rejoin the merges ends the run with an error.
"""

import argparse
import random
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

import trio

from benchmarks.harness import Figure
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.training.spec.run_spec import parse_run_spec, spec_as_toml

NODES, EARLIER = 5, 2
POLL_S = 0.5
KILLED_WITHIN_S = 5.0
RECOVERY_S_MAX = 180.0
GAP_S_MAX = 60.0
STOPPED_TOGETHER = ((0,), (4,), (1, 2), (3, 4), (0, 3), (0, 1, 2))
"""Groups of node indices. The last EARLIER nodes may run the earlier version. The last group is a majority."""
VIOLATIONS = ("malformed", "signature", "hash", "equivocation", "shape", "oversized", "version")
"""Reasons for refusing a peer's message that must never occur between honest nodes, whatever their versions."""

SPEC = """
name = "kills"
data = { held_out_bytes = 4096 }
optimizer = { kind = "adamw" }
schedule = { preset = "every" }
outer = { rate = 0.7, momentum = 0.5, wire = "e3m0", variance_correction = false, scale_with_swarm = false }
"""
LARGE = """
model = { layers = 8, width = 320, heads = 5, context = 16 }
train = { steps = 20000, batch = 1 }
exchange = { every_steps = 10 }
"""
SMALL = """
model = { layers = 2, width = 128, heads = 4, context = 64 }
train = { steps = 60000, batch = 8 }
exchange = { every_steps = 30 }
"""


class VersionedNode(NodeProcess):
    """A node that may run another version of Gossamer."""

    checkout: Path | None = None

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        arguments = super().command(bootstrap)
        return ["env", f"PYTHONPATH={self.checkout}", *arguments] if self.checkout else arguments


class MergeObserver:
    """Polls the nodes and records the merges that they report."""

    def __init__(self, nodes: Sequence[VersionedNode]) -> None:
        self._nodes = nodes
        self._hashes: dict[str, set[str]] = defaultdict(set)
        self._records: dict[int, set[str]] = defaultdict(set)
        self._first_seen_s: dict[int, float] = {}
        self._full_merges: set[str] = set()
        self._refusals: dict[tuple[str, int], dict[str, int]] = {}
        """Keyed by (node name, process id)."""
        self.away: Sequence[VersionedNode] = ()
        """The nodes that were stopped on purpose."""

    async def wait_merged(self, *nodes: VersionedNode) -> None:
        """Wait until each of ``nodes`` has contributed to a merge that starts after this call."""
        known = max(self._records, default=0)

        def has_merged(node: VersionedNode) -> bool:
            last = node.status and node.status.last_merge
            return bool(last and last.contributed and last.height > known + 1)

        await self.until(
            f"a merge of {', '.join(node.name for node in nodes)}", lambda: all(map(has_merged, nodes))
        )

    async def until(self, what: str, condition: Callable[[], bool]) -> None:
        with trio.move_on_after(RECOVERY_S_MAX):
            while not condition():
                await self._poll()
            return
        problems = [
            f"{node.name}: {node.state} {node.status and node.status.problem}" for node in self._nodes
        ]
        raise SystemExit("\n".join([f"timed out after {RECOVERY_S_MAX:g} s waiting for {what}", *problems]))

    async def watch(self, seconds: float) -> None:
        end_s = trio.current_time() + seconds
        await self.until("time to pass", lambda: trio.current_time() >= end_s)

    async def _poll(self) -> None:
        await trio.sleep(POLL_S)
        for node in self._nodes:
            if not node.up and node not in self.away:
                raise SystemExit(f"{node.name} has died: {node.log_tail()}")
            await node.refresh()
            if node.status is not None:
                self._refusals[node.name, node.status.pid] = node.status.refusals
            if last := node.status and node.status.last_merge:
                self._hashes[last.record].add(last.weights_hash)
                self._records[last.height].add(last.record)
                self._first_seen_s.setdefault(last.height, trio.current_time())
                if len(last.contributors) == NODES:
                    self._full_merges.add(last.record)

    def figures(self) -> list[Figure]:
        gap_s = max(later - earlier for earlier, later in pairwise(self._first_seen_s.values()))
        unequal, forks = (
            sum(len(values) > 1 for values in table.values()) for table in (self._hashes, self._records)
        )
        refused = sum(map(Counter, self._refusals.values()), Counter())
        violations = {reason: refused[reason] for reason in VIOLATIONS if refused[reason]}
        return [
            Figure("merges", "", (len(self._hashes),)),
            Figure("  with all five members", "", (len(self._full_merges),), at_least=1),
            Figure("  with unequal weights", "", (unequal,), at_most=0),
            Figure("  with conflicting records", "", (forks,), at_most=0),
            Figure("longest time without a merge", "s", (gap_s,), at_most=GAP_S_MAX),
            Figure(
                f"messages refused as invalid {violations or ''}", "", (sum(violations.values()),), at_most=0
            ),
        ]


async def measure(
    nodes: Sequence[VersionedNode], kills: int, rng: random.Random, *, stops: bool
) -> list[Figure]:
    """Start the swarm, disturb it, and return the figures."""
    observer = MergeObserver(nodes)
    for node in nodes:
        node.start([other.address for other in nodes if other is not node])
    for node in nodes:
        await observer.wait_merged(node)
    lost = await kill_in_turn(nodes, observer, kills, rng)
    for group in STOPPED_TOGETHER if stops else ():
        await observer.watch(rng.uniform(0, KILLED_WITHIN_S))
        await stop_and_resume(nodes, observer, [nodes[index] for index in group])
    return [
        *observer.figures(),
        Figure(f"of {kills} killed, restarted behind their checkpoint", "", (lost,), at_most=0),
    ]


async def stop_and_resume(
    nodes: Sequence[VersionedNode], observer: MergeObserver, group: Sequence[VersionedNode]
) -> None:
    """Stop ``group`` cleanly, let the others merge, and bring it back."""
    names = ", ".join(node.name + " (earlier version)" * (node.checkout is not None) for node in group)
    observer.away = group
    for node in group:
        node.terminate()
    await observer.until(f"the exit of {names}", lambda: not any(node.up for node in group))
    for node in group:
        if node.state != "died (0)":
            raise SystemExit(f"{node.name} did not stop cleanly: {node.log_tail()}")
    await observer.wait_merged(*(node for node in nodes if node not in group))
    for node in group:
        node.start([])
    observer.away = ()
    await observer.wait_merged(*nodes)
    print(f"stopped cleanly and back: {names}", file=sys.stderr, flush=True)


async def kill_in_turn(
    nodes: Sequence[VersionedNode], observer: MergeObserver, kills: int, rng: random.Random
) -> int:
    """Kill and restart each node in turn at a random moment. Return how many restarted behind their checkpoint."""
    lost = 0
    for number in range(kills):
        await trio.sleep(rng.uniform(0, KILLED_WITHIN_S))
        node = nodes[number % NODES]
        checkpoint_step = node.status.checkpoint_step
        node.kill()
        node.start([])
        await observer.wait_merged(node)
        lost += node.status.step < checkpoint_step
        print(f"{number + 1} of {kills}: {node.name} is back", file=sys.stderr, flush=True)
    return lost


def checkout_of(version: str, folder: Path) -> Path:
    """Return ``version`` if it is a folder. Otherwise unpack that commit of this repository into ``folder``."""
    if Path(version).is_dir():
        return Path(version).resolve()
    archive = subprocess.run(["git", "archive", version], cwd=Path(__file__).parents[2], capture_output=True)
    if archive.returncode:
        raise SystemExit(f"{version} is neither a folder nor a commit: {archive.stderr.decode().strip()}")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=15)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--stops", action="store_true", help="stop nodes cleanly, too")
    parser.add_argument("--small", action="store_true", help="a small model, for a run of a few minutes")
    parser.add_argument("--earlier", metavar="COMMIT|CHECKOUT")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        spec_file = Path(folder) / "run.toml"
        spec_file.write_text(spec_as_toml(parse_run_spec(SPEC + (SMALL if arguments.small else LARGE))))
        nodes = [
            VersionedNode(
                Path(folder),
                f"n{number}",
                port=port,
                part=f"{number}/{NODES}",
                spec_file=spec_file,
                alone=False,
            )
            for number, port in enumerate(free_ports(NODES), start=1)
        ]
        checkout = checkout_of(arguments.earlier, Path(folder) / "earlier") if arguments.earlier else None
        for node in nodes[-EARLIER:]:
            node.checkout = checkout
        try:
            figures = trio.run(
                partial(measure, nodes, arguments.kills, random.Random(arguments.seed), stops=arguments.stops)
            )
        finally:
            for node in nodes:
                node.kill()
    for figure in figures:
        print(figure.line())
    return 0 if all(figure.met is not False for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
