"""How long merges take among nodes on one machine, whose weights differ, and what they cost.

The nodes are ordinary daemons, encrypted connections and all, that train as with a GPU: steps leave the processor alone
(``benchmarks.merge.stub_node``), so the merges have it to themselves. A merge lasts from its proposer's first call
until the last node has its live weights on the new anchor. Members reckon each other's progress from heartbeats, so one
of them may hold it for due before the proposer does: the time from then on is told too. The first merges, which also
open connections, are not counted, nor one that a node was left out of.

    python -m benchmarks.merge.duration [--swarms NODESxMILLIONS ...] [--wire NAME ...] [--merges N] [--rivals FOLDER]

``--rivals``: torchft and hivemind average as much in turn with the merges, each from an environment in that folder.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from benchmarks.harness import Figure
from benchmarks.merge import stub_node
from benchmarks.merge.averaging_rivals import PACKAGES, averaging_s
from benchmarks.merge.stub_node import Noted
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.daemon.process.heap import use_large_pages
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml
from gossamer.training.spec.sections import NesterovSpec

Node = TypeVar("Node", bound=NodeProcess)

PAUSE_S = 0.6
"""Between merges, for each node and ten million values: everything that follows a merge is done by then."""
NOT_COUNTED = 2
"""Merges, the first ones."""
LOOK_S = 0.3
RUN_S_MAX = 600.0
MODELS = {10: (8, 320), 67: (8, 832), 133: (12, 960)}
"""Layers and width, by millions of values."""
SWARMS = ("2x10", "4x10", "8x10", "4x67", "4x133")
LARGE_MILLIONS, LARGE_MERGES = 50, 3
"""Larger models are merged so many times, and in the first form alone: in fp32 four of them need more than 24 GB."""
COLUMNS = (
    *("values", "nodes", "merged by", "seconds", "times torchft's", "from first due"),
    *("sent", "processor", "memory", "training held up", "longest pause"),
)


class Pretender(NodeProcess):
    """A node whose steps cost nothing."""

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        """As an ordinary one's."""
        words = super().command(bootstrap)
        at = words.index("gossamer")
        return [*words[: at - 1], stub_node.__file__, *words[at + 1 :]]

    def noted(self) -> list[Noted]:
        """What it has told so far."""
        log = self.log_file.read_text()
        if not self.up:
            raise RuntimeError(f"{self.name} has died: {log}")
        return [msgspec.json.decode(line, type=Noted) for line in re.findall(r'{"what":.*?}', log)]


@dataclass(frozen=True, slots=True)
class Merged:
    """What the merges of a swarm came to."""

    parameters: int
    seconds: tuple[float, ...]
    """Of each merge, at the slowest node."""
    from_due_s: tuple[float, ...]
    """The same from when the first node held it for due."""
    sent_mb: float
    """By each node, for each merge."""
    processor_s: float
    """By each node, for each merge, whatever it does between merges included."""
    memory_mb: float
    """The most that a node had at any time."""
    held_up_s: float
    """For how long a node took no inner step, for each merge."""
    pause_s: float
    """The longest for which a node took no inner step, once the first merges were over."""


def spec_of(merges: int, *, nodes: int, layers: int, width: int, wire: str) -> RunSpec:
    """The default run with a model of another size, and updates in another form."""
    spec = default_run("merge-bench")
    assert isinstance(spec.outer, NesterovSpec)
    every_steps = round(PAUSE_S * nodes / 1e7 / stub_node.STEP_S)
    return msgspec.convert(
        msgspec.to_builtins(spec)
        | {
            "model": msgspec.to_builtins(GptSpec(layers=layers, width=width, heads=width // 64, context=64)),
            "train": {"steps": every_steps * (merges + NOT_COUNTED + 2), "batch": 1},
            "data": {"source": "stdlib", "held_out_bytes": 4096},
            "exchange": {"every_steps": every_steps},
            "outer": msgspec.to_builtins(spec.outer) | {"wire": wire},
        },
        RunSpec,
    )


@asynccontextmanager
async def swarm_of(spec: RunSpec, nodes: int, kind: type[Node]) -> AsyncIterator[list[Node]]:
    """So many nodes with ``spec``, each in a process of its own."""
    with tempfile.TemporaryDirectory() as folder:
        spec_file = Path(folder) / "run.toml"
        spec_file.write_text(spec_as_toml(spec))
        swarm = [
            kind(
                Path(folder),
                f"n{number}",
                port=port,
                part=f"{number}/{nodes}",
                spec_file=spec_file,
                alone=False,
            )
            for number, port in enumerate(free_ports(nodes), start=1)
        ]
        use_large_pages()  # As the command does, before it imports torch; a pretending node has it by then.
        try:
            for node in swarm:
                node.measure = ()
                node.start([swarm[0].address] if node is not swarm[0] else [])
            yield swarm
        finally:
            for node in swarm:
                node.kill()


async def merged(nodes: int, millions: int, wire: str, merges: int) -> Merged:
    """What so many merges of a swarm cost in the middle of its run."""
    layers, width = MODELS[millions]
    spec = spec_of(merges, nodes=nodes, layers=layers, width=width, wire=wire)
    async with swarm_of(spec, nodes, Pretender) as swarm:
        with trio.fail_after(RUN_S_MAX):
            began_s, before = await _spent_after(swarm, NOT_COUNTED)
            _, after = await _spent_after(swarm, NOT_COUNTED + merges)
        noted = [one for node in swarm for one in node.noted() if one.at_s > began_s]
        pauses = [one.took_s for one in noted if one.what == "paused"]
        counted = [one for one in noted if one.height <= NOT_COUNTED + merges]
        seconds, from_due_s = zip(*_durations(counted, nodes), strict=True)
        sent, processor = ((now - then) / nodes / merges for now, then in zip(after, before, strict=True))
        assert swarm[0].status is not None
        return Merged(
            parameters=swarm[0].status.parameters,
            seconds=seconds,
            from_due_s=from_due_s,
            sent_mb=sent / 1e6,
            processor_s=processor,
            memory_mb=max(memory_most(node.row().pid) for node in swarm) / 1e6,
            held_up_s=sum(pauses) / nodes / merges,
            pause_s=max(pauses, default=0.0),
        )


async def _spent_after(swarm: Sequence[Pretender], height: int) -> tuple[float, list[float]]:
    """Wait for all to stand on that merge; when they did, and what they have spent together."""
    times_s = []
    for node in swarm:
        taken: list[Noted] = []
        while not taken:
            await trio.sleep(LOOK_S)
            taken = [one for one in node.noted() if one.what != "called" and one.height >= height]
        times_s.append(taken[0].at_s)
    for node in swarm:
        await node.look()
    return max(times_s), [sum(kind) for kind in zip(*map(_spent, swarm), strict=True)]


def _durations(noted: Sequence[Noted], nodes: int) -> Iterator[tuple[float, float]]:
    """Of each merge that all were in: from its first call, and from when it was first due."""
    for height in {one.height for one in noted if one.what == "called"}:
        called_s = min(one.at_s for one in noted if (one.what, one.height) == ("called", height))
        adopted = [one for one in noted if (one.what, one.height) == ("adopted", height)]
        if len(adopted) == nodes:
            done_s = max(one.at_s for one in adopted)
            yield done_s - called_s, done_s - min(one.at_s - one.took_s for one in adopted)
        else:
            print(f"merge {height} had {len(adopted)} of {nodes} nodes in it", file=sys.stderr)


def _spent(node: Pretender) -> tuple[float, float]:
    """Bytes sent and seconds of a processor, since its start."""
    assert node.status is not None
    words = Path(f"/proc/{node.row().pid}/stat").read_text().rpartition(")")[2].split()
    return node.status.bytes_sent, (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")


def memory_most(pid: int | str | None) -> int:
    """Bytes of main memory that a process had at most at any time."""
    words = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(words["VmHWM"].split()[0]) * 1024


async def measure(repeats: int = 5) -> list[Figure]:
    """Seconds per merge, in the default run and with updates in fp32. Their bar is torchft's time: see ``main``."""
    figures = []
    for name, wire in (("the default run", "nf2"), ("fp32", "fp32")):
        of = await merged(4, 10, wire, repeats)
        figures.append(
            Figure(f"merge of {of.parameters / 1e6:.1f} M values, 4 nodes, {name}", "s", of.seconds)
        )
    return figures


def main() -> None:
    """Print the table of docs/PERFORMANCE.md."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--swarms", nargs="+", default=SWARMS, metavar="NODESxMILLIONS", help=f"of {[*MODELS]} million"
    )
    parser.add_argument("--wire", nargs="+", default=["nf2", "fp32"])
    parser.add_argument("--merges", type=int, default=7)
    parser.add_argument("--rivals", type=Path, metavar="FOLDER")
    arguments = parser.parse_args()
    _print_row(*COLUMNS)
    print("|---" * len(COLUMNS) + "|")
    for swarm in arguments.swarms:
        nodes, millions = map(int, swarm.split("x"))
        wires, merges = arguments.wire, arguments.merges
        if millions > LARGE_MILLIONS:
            wires, merges = wires[:1], min(merges, LARGE_MERGES)
        _print_swarm(nodes, millions, wires, merges, arguments.rivals)


def _print_swarm(nodes: int, millions: int, wires: Sequence[str], merges: int, rivals: Path | None) -> None:
    """torchft has its turn after each of ours, hivemind at the end."""
    ours: dict[str, Merged] = {}
    theirs: dict[str, list[float]] = defaultdict(list)
    for wire in wires:
        of = ours[wire] = trio.run(merged, nodes, millions, wire, merges)
        if rivals is not None:
            for name in PACKAGES if wire == wires[-1] else ["torchft"]:
                theirs[name] += averaging_s(name, rivals, nodes=nodes, values=of.parameters, rounds=merges)

    def print_timed(name: str, seconds: Sequence[float], *rest: str) -> None:
        median = statistics.median(seconds)
        times = f"{median / statistics.median(theirs['torchft']):.1f}" if theirs else ""
        spread = f"{median:.2f} ({min(seconds):.2f} to {max(seconds):.2f})"
        _print_row(f"{millions} M", str(nodes), name, spread, times, *rest)

    for wire, of in ours.items():
        print_timed(f"Gossamer, {wire}", of.seconds, *_costs(of))
    for name, seconds in theirs.items():
        print_timed(name, seconds)


def _costs(of: Merged) -> list[str]:
    return [
        f"{statistics.median(of.from_due_s):.2f} s",
        f"{of.sent_mb:.1f} MB",
        f"{of.processor_s:.2f} s",
        f"{of.memory_mb / 1e3:.2f} GB",
        f"{1e3 * of.held_up_s:.0f} ms",
        f"{1e3 * of.pause_s:.0f} ms",
    ]


def _print_row(*cells: str) -> None:
    print("|", " | ".join([*cells, *[""] * (len(COLUMNS) - len(cells))]), "|", flush=True)


if __name__ == "__main__":
    main()
