"""Compares the duration of merges with that of release 5a3c07a, for 10 million values among four nodes.

The speed of a shared machine drifts by more than two versions differ. A swarm of each version therefore runs its own
default recipe, and they take turns to merge while the other is suspended. Merges are timed as in
``benchmarks.merge.duration``.

    python -m benchmarks.merge.against_release CHECKOUT [--starts N] [--pairs N] [--rivals FOLDER]

``CHECKOUT`` holds the release, with its C kernels built (``python setup.py build_ext --inplace``). With ``--rivals``,
torchft runs after each start's merges.
"""

from __future__ import annotations

import argparse
import math
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from benchmarks.merge.averaging_rivals import averaging_s
from benchmarks.merge.duration import (
    MODELS,
    POLL_S,
    RUN_S_MAX,
    WARM_UP_MERGES,
    StubNode,
    durations,
    spec_of,
    swarm_of,
)
from benchmarks.merge.process_usage import suspended
from benchmarks.merge.stub_events import StubEvent, logged_events
from gossamer.node.daemon.control.socket import MergeNow
from gossamer.training.spec.run_spec import RunSpec

NODES, MILLIONS = 4, 10
STEPS = 1_000_000
"""So many that no scheduled merge comes."""
SETTLE_S = 0.7
"""The time before and after a merge in which a swarm finishes its other work."""
PRINT_SPEC = """
import msgspec
from benchmarks.global_merge import spec_of
from gossamer.training import kernels
assert kernels._library is not None, "the C kernels of the release are not built"
print(msgspec.json.encode(spec_of(1, nodes={}, layers={}, width={}, wire="nf2")).decode())
"""


def release_node(checkout: Path) -> type[StubNode]:
    """Return the class of the release's stub nodes, which train in their own process."""

    class ReleaseNode(StubNode):
        def command(self, bootstrap: Sequence[str]) -> list[str]:
            command = super().command(bootstrap)
            stub = [sys.executable, "-P", "-m", "benchmarks.pretending_node"]
            return ["env", f"PYTHONPATH={checkout}", *stub, *command[command.index("run") :]]

        def events(self) -> list[StubEvent]:
            return logged_events(self.log_file.read_text())

    return ReleaseNode


def specs(checkout: Path) -> list[RunSpec]:
    """Return this version's default run and the release's, without scheduled merges."""
    layers, width = MODELS[MILLIONS]
    printed = subprocess.check_output(
        [sys.executable, "-c", PRINT_SPEC.format(NODES, layers, width)], cwd=checkout
    )
    both = (
        spec_of(1, nodes=NODES, layers=layers, width=width, wire="nf2"),
        msgspec.json.decode(printed, type=RunSpec),
    )
    return [
        replace(
            spec,
            train=replace(spec.train, steps=STEPS),
            exchange=replace(spec.exchange, every_steps=STEPS // 2),
        )
        for spec in both
    ]


async def wait_training(swarm: Sequence[StubNode]) -> None:
    for node in swarm:
        while node.status is None or node.status.step == 0:
            if not node.up:
                raise RuntimeError(f"{node.name} has died: {node.log_tail()}")
            await trio.sleep(POLL_S)
            await node.refresh()


async def merge_s(swarm: Sequence[StubNode], other: Sequence[StubNode]) -> float | None:
    """Time one merge of ``swarm`` while ``other`` is suspended. Return None if it left a node out."""
    with suspended([node.row().pid for node in other]):
        await trio.sleep(SETTLE_S)
        height = (await swarm[0].ask("merge_now", MergeNow()))["height"]
        await trio.sleep(SETTLE_S)
    events = [event for node in swarm for event in node.events() if event.height == height]
    return next((seconds for seconds, _ in durations(events, NODES)), None)


async def measure_pairs(
    checkout: Path, own: RunSpec, earlier: RunSpec, count: int
) -> list[tuple[float, float]]:
    """Start both swarms. Return the durations of pairs of merges: this version's, then the release's."""
    async with swarm_of(own, NODES, StubNode) as new, swarm_of(earlier, NODES, release_node(checkout)) as old:
        with trio.fail_after(RUN_S_MAX):
            await wait_training([*new, *old])
        pairs = [(await merge_s(new, old), await merge_s(old, new)) for _ in range(WARM_UP_MERGES + count)]
    return [(new_s, old_s) for new_s, old_s in pairs[WARM_UP_MERGES:] if new_s and old_s]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkout", type=lambda path: Path(path).resolve())
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--pairs", type=int, default=20, help="per start")
    parser.add_argument("--rivals", type=Path, metavar="FOLDER")
    arguments = parser.parse_args()
    own, earlier = specs(arguments.checkout)
    pairs: list[tuple[float, float]] = []
    torchft: list[float] = []
    for start in range(1, arguments.starts + 1):
        print(f"start {start} of {arguments.starts}", file=sys.stderr)
        pairs += trio.run(measure_pairs, arguments.checkout, own, earlier, arguments.pairs)
        if arguments.rivals is not None:
            torchft += averaging_s(
                "torchft", arguments.rivals, nodes=NODES, values=own.model.parameters, rounds=arguments.pairs
            )
    _print_results(pairs, torchft)


def _print_results(pairs: Sequence[tuple[float, float]], torchft: Sequence[float]) -> None:
    new, old = zip(*pairs, strict=True)
    for name, seconds in (("this version", new), ("the release", old), ("torchft", torchft)):
        if seconds:
            low, median, high = statistics.quantiles(seconds)
            times = f", {median / statistics.median(torchft):.1f} times torchft's" if torchft else ""
            print(f"{name}: {median:.3f} s (quartiles {low:.3f} to {high:.3f}){times}")
    logs = [math.log(new_s / old_s) for new_s, old_s in pairs]
    ratio = math.exp(statistics.fmean(logs))
    error = ratio * statistics.stdev(logs) / math.sqrt(len(logs))
    print(f"this version takes {ratio:.3f} ± {error:.3f} of the release's time, in {len(pairs)} pairs")


if __name__ == "__main__":
    main()
