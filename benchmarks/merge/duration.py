"""Measures the duration and cost of merges among nodes on one machine.

The nodes are ordinary daemons with encrypted connections. Their inner steps use almost no CPU, as if they ran
on a GPU (``benchmarks.merge.stub_node``), so the merges have the CPU to themselves.

A merge lasts from its proposer's first call until the last trainer has applied it. Members estimate each
other's progress from heartbeats, so one may consider the merge due before the proposer does. The time from that moment
is reported too. The first merges, which also open connections, are excluded, as is any that left a node out.

    python -m benchmarks.merge.duration [--swarms NODESxMILLIONS ...] [--wire NAME ...] [--merges N]
        [--rivals FOLDER]

``--wire sign`` merges shards in rotation, as pretraining does. Its figures are sums over a rotation.

With ``--rivals``, torchft averages the same number of values in turn, from an environment in that folder.
CPU time and memory include a node's child processes.
"""

import argparse
import math
import os
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from benchmarks.merge import process_usage, stub_node, stub_trainer
from benchmarks.merge.averaging_rivals import torchft_s
from benchmarks.merge.process_usage import MemoryPeaks
from benchmarks.merge.stub_events import StubEvent, events_in
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.heap import use_large_pages
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.pretraining import pretraining_outer
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml
from gossamer.training.spec.sections import NesterovSpec

PAUSE_S = 0.6
"""Time between merges, per node and per ten million values. It lets all work after a merge finish."""
PAUSE_S_MAX = 36.0
WARM_UP_MERGES = 2
POLL_S = 0.3
RUN_S_MAX = 600.0
MODELS = {10: (8, 320), 67: (8, 832), 133: (12, 960), 600: (12, 2048)}
"""Layers and width, by millions of values."""
SWARMS = ("2x10", "4x10", "8x10", "4x67", "4x133")
LARGE_MILLIONS, LARGE_MERGES = 50, 3
"""Larger models get this many merges, and fp32 only if it is the only format. In fp32, four nodes need over 24 GB."""
RULES: dict[str, Callable[[RunSpec], RunSpec]] = {
    "plain": lambda spec: replace(spec, merge=replace(spec.merge, robust=False)),
    "private": lambda spec: spec,
    "public": for_strangers,
}
COLUMNS = (
    *("values", "nodes", "merged by", "seconds", "times torchft's", "from first due"),
    *("sent", "CPU", "memory", "training held up", "longest pause"),
)


class StubNode(NodeProcess):
    """A node whose inner steps use almost no CPU."""

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        command = super().command(bootstrap)
        at = command.index("gossamer")
        return [*command[: at - 1], stub_node.__file__, *command[at + 1 :]]

    def events(self) -> list[StubEvent]:
        """Return the events that the node has logged so far."""
        log = self.log_file.read_text()
        if not self.up:
            raise RuntimeError(f"{self.name} has died: {log}")
        return events_in(log)


@dataclass(frozen=True, slots=True)
class MergeCosts:
    """The measurements of one swarm's merges."""

    parameters: int
    seconds: tuple[float, ...]
    """Duration of each merge at the slowest node."""
    from_due_s: tuple[float, ...]
    """The same, measured from when the first node considered the merge due."""
    sent_mb: float
    """Per node and merge."""
    cpu_s: float
    """Per node and merge, including any work between merges."""
    memory: MemoryPeaks
    held_up_s: float
    """Time without inner steps, per node and merge."""
    pause_s: float
    """The longest time without an inner step after the warm-up merges."""


def spec_of(
    merges: int, *, nodes: int, layers: int, width: int, wire: str, rules: str = "private"
) -> RunSpec:
    """Return the default run with the given model size and wire format."""
    spec = RULES[rules](default_run("merge-bench"))
    assert isinstance(spec.outer, NesterovSpec)
    if wire == "sign":
        spec = replace(spec, outer=pretraining_outer(is_sharded=True))
    model = GptSpec(layers=layers, width=width, heads=width // 64, context=64)
    pause_s = min(PAUSE_S * nodes * model.parameters / 1e7, PAUSE_S_MAX)
    every_steps = round(pause_s / model.parameters / stub_trainer.STEP_S / spec.model_shards)
    return msgspec.convert(
        msgspec.to_builtins(spec)
        | {
            "model": msgspec.to_builtins(model),
            "train": {
                "steps": every_steps * spec.model_shards * (merges + WARM_UP_MERGES + 2),
                "batch": 1,
                "sampling": "disjoint",
            },
            "data": {"source": "stdlib", "held_out_bytes": 4096},
            "schedule": {"preset": "every"},
            "exchange": {"every_steps": every_steps},
            "outer": msgspec.to_builtins(spec.outer) | {"wire": wire},
        },
        RunSpec,
    )


@asynccontextmanager
async def swarm_of[Node: NodeProcess](
    spec: RunSpec, nodes: int, kind: type[Node]
) -> AsyncIterator[list[Node]]:
    """Run ``nodes`` nodes with ``spec``, each in its own process."""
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
        os.environ["PYTHONPATH"] = str(Path(__file__).parents[2])  # Stub nodes import from this package.
        use_large_pages()  # The CLI does this before importing torch, but a stub node imports torch earlier.
        try:
            for node in swarm:
                node.measure = ()
                node.start([swarm[0].address] if node is not swarm[0] else [])
            yield swarm
        finally:
            for node in swarm:
                node.kill()


async def measure_merges(
    nodes: int, millions: int, wire: str, merges: int, rules: str = "private"
) -> MergeCosts:
    """Measure ``merges`` merges in the middle of a run."""
    layers, width = MODELS[millions]
    spec = spec_of(merges, nodes=nodes, layers=layers, width=width, wire=wire, rules=rules)
    first = WARM_UP_MERGES * spec.model_shards
    last = first + merges * spec.model_shards
    async with swarm_of(spec, nodes, StubNode) as swarm:
        memory = MemoryPeaks()
        with trio.fail_after(RUN_S_MAX):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(memory.sample, [node.row().pid for node in swarm])
                began_s, before = await _spent_after(swarm, first)
                _, after = await _spent_after(swarm, last)
                nursery.cancel_scope.cancel()
        events = [event for node in swarm for event in node.events() if event.at_s > began_s]
        pauses = [event.took_s for event in events if event.what == "paused"]
        counted = [event for event in events if event.height <= last]
        seconds, from_due_s = zip(*_durations(counted, nodes), strict=True)
        sent, cpu_s = ((now - then) / nodes / merges for now, then in zip(after, before, strict=True))
        assert swarm[0].status is not None
        return MergeCosts(
            parameters=swarm[0].status.parameters,
            seconds=_by_rotation(seconds, spec.model_shards),
            from_due_s=_by_rotation(from_due_s, spec.model_shards),
            sent_mb=sent / 1e6,
            cpu_s=cpu_s,
            memory=memory,
            held_up_s=sum(pauses) / nodes / merges,
            pause_s=max(pauses, default=0.0),
        )


def _by_rotation(seconds: Sequence[float], rotation: int) -> tuple[float, ...]:
    return tuple(sum(seconds[end - rotation : end]) for end in range(rotation, len(seconds) + 1, rotation))


async def _spent_after(swarm: Sequence[StubNode], height: int) -> tuple[float, list[float]]:
    """Wait until all nodes have adopted merge ``height``. Return that time, and their total bytes and CPU time."""
    times_s = [math.inf]
    while math.inf in times_s:
        await trio.sleep(POLL_S)
        times_s = [_adopted_s(node.events(), height) for node in swarm]
    for node in swarm:
        await node.refresh()
    return max(times_s), [sum(kind) for kind in zip(*map(_spent, swarm), strict=True)]


def _adopted_s(events: Sequence[StubEvent], height: int) -> float:
    adoptions = (event for event in events if event.what != "called" and event.height >= height)
    return min((event.at_s for event in adoptions), default=math.inf)


def _durations(events: Sequence[StubEvent], nodes: int) -> Iterator[tuple[float, float]]:
    """For each merge that included all nodes, yield its duration from the first call and from when it was first due."""
    for height in {event.height for event in events if event.what == "called"}:
        called_s = min(event.at_s for event in events if (event.what, event.height) == ("called", height))
        adopted = [event for event in events if (event.what, event.height) == ("adopted", height)]
        if len(adopted) == nodes:
            done_s = max(event.at_s for event in adopted)
            yield done_s - called_s, done_s - min(event.at_s - event.took_s for event in adopted)
        else:
            print(f"merge {height} had {len(adopted)} of {nodes} nodes in it", file=sys.stderr)


def _spent(node: StubNode) -> tuple[float, float]:
    """Return the bytes sent and the CPU seconds used since the node started."""
    assert node.status is not None
    return node.status.bytes_sent, process_usage.cpu_s(node.row().pid)


def main() -> None:
    """Print the table of docs/RESULTS.md."""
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
            wires = [wire for wire in wires if wire != "fp32"] or wires
            merges = min(merges, LARGE_MERGES)
        _print_swarm(nodes, millions, wires, merges, arguments.rivals)


def _print_swarm(nodes: int, millions: int, wires: Sequence[str], merges: int, rivals: Path | None) -> None:
    """Measure and print one swarm. torchft runs after each wire format."""
    ours: dict[str, MergeCosts] = {}
    theirs: list[float] = []
    for wire in wires:
        result = ours[wire] = trio.run(measure_merges, nodes, millions, wire, merges)
        if rivals is not None:
            theirs += torchft_s(rivals, nodes=nodes, values=result.parameters, rounds=merges)

    def print_timed(name: str, seconds: Sequence[float], *rest: str) -> None:
        median = statistics.median(seconds)
        times = f"{median / statistics.median(theirs):.1f}" if theirs else ""
        spread = f"{median:.2f} ({min(seconds):.2f} to {max(seconds):.2f})"
        _print_row(f"{millions} M", str(nodes), name, spread, times, *rest)

    for wire, result in ours.items():
        print_timed(f"Gossamer, {wire}", result.seconds, *_costs(result))
    if theirs:
        print_timed("torchft", theirs)


def _costs(result: MergeCosts) -> list[str]:
    return [
        f"{statistics.median(result.from_due_s):.2f} s",
        f"{result.sent_mb:.1f} MB",
        f"{result.cpu_s:.2f} s",
        f"{result.memory.resident / 1e9:.2f} GB",
        f"{1e3 * result.held_up_s:.0f} ms",
        f"{1e3 * result.pause_s:.0f} ms",
    ]


def _print_row(*cells: str) -> None:
    print("|", " | ".join([*cells, *[""] * (len(COLUMNS) - len(cells))]), "|", flush=True)


if __name__ == "__main__":
    main()
