"""Real nodes that merge nearly all the time, of which one after the other is killed and started again.

    python -m benchmarks.merge_kills [--kills N] [--seed N] [--earlier CHECKOUT]

The model has ten million values, so that most results of merges are not on disk and have to be worked out again.
``--earlier``: two of the five nodes run the code in that folder, a checkout of f45b162. Exit code 1 when a bar is
missed; a node that does not come back into a merge ends the run with an error.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import trio

from benchmarks.harness import Figure
from gossamer.cli.testnet.node_process import NodeProcess, free_ports

NODES, EARLIER = 5, 2
LOOK_S = 0.5
KILLED_WITHIN_S = 5.0
BACK_S_MAX = 180.0
GAP_S_MAX = 60.0

SPEC = """
name = "kills"
init = "shared"
model = { layers = 8, width = 320, heads = 5, context = 16 }
data = { held_out_bytes = 4096 }
train = { steps = 20000, batch = 1 }
exchange = { every_steps = 10 }
schedule = { preset = "every" }
outer = { kind = "nesterov", rate = 0.7, momentum = 0.5, wire = "e3m0" }
"""


class Member(NodeProcess):
    """A node that may be of another version."""

    checkout: Path | None = None

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        """That version calls its command ``cli``, and knows no choice of what is measured."""
        words = super().command(bootstrap)
        if self.checkout is None:
            return words
        words[words.index("gossamer")] = "cli"
        return ["env", "-u", "GOSSAMER_MEASURE", f"PYTHONPATH={self.checkout}", *words]


class Seen:
    """What the nodes have said of their merges."""

    def __init__(self, nodes: Sequence[Member]) -> None:
        self._nodes = nodes
        self._hashes: dict[str, set[str]] = defaultdict(set)
        self._records: dict[int, set[str]] = defaultdict(set)
        self._first_seen_s: dict[int, float] = {}
        self._of_all: set[str] = set()

    async def wait_merged(self, node: Member) -> None:
        """Until what that node has learned is in a merge that was not seen before."""
        known = max(self._records, default=0)
        with trio.fail_after(BACK_S_MAX):
            while True:
                await self._look()
                last = node.status and node.status.last_merge
                if last and last.contributed and last.height > known + 1:
                    return

    async def _look(self) -> None:
        await trio.sleep(LOOK_S)
        for node in self._nodes:
            if not node.up:
                raise SystemExit(f"{node.name} has died: {node.last_words()}")
            await node.look()
            if last := node.status and node.status.last_merge:
                self._hashes[last.record].add(last.weights_hash)
                self._records[last.height].add(last.record)
                self._first_seen_s.setdefault(last.height, trio.current_time())
                if len(last.contributors) == NODES:
                    self._of_all.add(last.record)

    def figures(self) -> list[Figure]:
        """All that there are."""
        gap_s = max(later - earlier for earlier, later in pairwise(self._first_seen_s.values()))
        unequal, forks = (sum(len(of) > 1 for of in by.values()) for by in (self._hashes, self._records))
        return [
            Figure("merges", "", (len(self._hashes),)),
            Figure("  that all five were in", "", (len(self._of_all),), at_least=1),
            Figure("  with unequal weights", "", (unequal,), at_most=0),
            Figure("  with a second record at their height", "", (forks,), at_most=0),
            Figure("longest time without a merge", "s", (gap_s,), at_most=GAP_S_MAX),
        ]


async def killed(nodes: Sequence[Member], kills: int, rng: random.Random) -> list[Figure]:
    """Each in its turn, at a moment that is drawn."""
    seen, lost = Seen(nodes), 0
    for node in nodes:
        node.start([other.address for other in nodes if other is not node])
    for node in nodes:
        await seen.wait_merged(node)
    for number in range(kills):
        await trio.sleep(rng.uniform(0, KILLED_WITHIN_S))
        node = nodes[number % NODES]
        kept_step = node.status.checkpoint_step
        node.kill()
        node.start([])
        await seen.wait_merged(node)
        lost += node.status.step < kept_step
        print(f"{number + 1} of {kills}: {node.name} is back", file=sys.stderr, flush=True)
    return [
        *seen.figures(),
        Figure(f"of {kills} killed, back behind their checkpoint", "", (lost,), at_most=0),
    ]


def main() -> int:
    """Run, print the figures, and say whether all bars are met."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=15)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--earlier", type=Path, metavar="CHECKOUT")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        spec_file = Path(folder) / "run.toml"
        spec_file.write_text(SPEC)
        nodes = [
            Member(
                Path(folder),
                f"n{number}",
                port=port,
                part=f"{number}/{NODES}",
                spec_file=spec_file,
                alone=False,
            )
            for number, port in enumerate(free_ports(NODES), start=1)
        ]
        for node in nodes[-EARLIER:]:
            node.checkout = arguments.earlier
        try:
            figures = trio.run(killed, nodes, arguments.kills, random.Random(arguments.seed))
        finally:
            for node in nodes:
                node.kill()
    for figure in figures:
        print(figure.line())
    return 0 if all(figure.met is not False for figure in figures) else 1


if __name__ == "__main__":
    sys.exit(main())
