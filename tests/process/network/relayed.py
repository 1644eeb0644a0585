"""Merges between two nodes that only a relay of js-libp2p connects, one that cuts each connection after 128 KiB.

    python -m tests.process.network.relayed [MERGES]

Needs npm, which brings js-libp2p at the first start. Prints what moved; the exit code is 1 where they do not merge.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import trio

from benchmarks.network.js_nodes import FOLDER, NODE, install
from gossamer.node.status import NodeStatus
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, merged_alike, until


@contextlib.contextmanager
def relay(command: Sequence[str | Path], folder: Path) -> Iterator[str]:
    """The address that the relay prints which ``command`` starts in ``folder``; killed after the block."""
    with subprocess.Popen([*map(str, command)], cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            process.kill()


async def merge_through(address: str, folder: Path, *, height: int, seconds: float) -> list[NodeStatus]:
    """What two nodes say once both have contributed to one merge of at least ``height``; they listen nowhere else."""
    spec_file = folder / "run.toml"
    # Mixing as often as in other tests would fill the relay with exchanges.
    spec = SPEC.replace("every_steps = 10", "every_steps = 200")
    spec_file.write_text(spec.format(steps=40_000, merges=400))
    through = f"{address}/p2p-circuit"
    nodes = [SingleNode(folder, name) for name in ("first", "second")]
    with contextlib.ExitStack() as running:
        for node in nodes:
            bootstrap = [] if node is nodes[0] else ["--bootstrap", f"{through}/p2p/{nodes[0].peer}"]
            options = ("--run", str(spec_file), "--listen", through, "--threads", "1")
            running.enter_context(node.running(*options, *bootstrap))
        return await until(
            nodes,
            lambda statuses: (
                merged_alike(statuses, height) and len(statuses[0].last_merge.contributors) == len(nodes)
            ),
            seconds=seconds,
        )


def main(merges: int) -> int:
    """Returns the exit code."""
    install()
    with (
        tempfile.TemporaryDirectory(prefix="gossamer-relayed-") as folder,
        relay([NODE, "relay.mjs"], FOLDER) as address,
    ):
        try:
            statuses = trio.run(
                lambda: merge_through(address, Path(folder), height=merges, seconds=120 + 30 * merges)
            )
        except AssertionError as error:
            print(error)
            return 1
    for status in statuses:
        height = status.last_merge.height if status.last_merge is not None else 0
        relays = {peer.relay for peer in status.peers}
        print(f"{height} merges, {status.bytes_received / 1e6:.1f} MB received, through {relays}")
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 1))
