"""Merge between two nodes that are connected only by a js-libp2p relay, which closes circuits after 128 KiB.

    python -m tests.process.network.relayed [MERGES]

Needs npm to install js-libp2p on first use. Prints the traffic, and exits with 1 if the nodes do not merge.
"""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import trio

from benchmarks.network.js_nodes import FOLDER, install
from gossamer.node.status import NodeStatus
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, merged_together, until

CIRCUIT_BYTES = 128 << 10


@contextlib.contextmanager
def relay(command: Sequence[str | Path], folder: Path) -> Iterator[str]:
    """Start a relay with ``command`` in ``folder``, yield its address, and kill it when the block ends."""
    with subprocess.Popen([*map(str, command)], cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            process.kill()


async def merge_through(address: str, folder: Path, *, height: int, seconds: float) -> list[NodeStatus]:
    """Start two nodes that listen only on the relay, and return their statuses after a joint merge at ``height``."""
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC.replace("width = 32", "width = 128"))
    through = f"{address}/p2p-circuit"
    nodes = [SingleNode(folder, name) for name in ("first", "second")]
    with contextlib.ExitStack() as running:
        for node in nodes:
            bootstrap = [] if node is nodes[0] else ["--bootstrap", f"{through}/p2p/{nodes[0].peer}"]
            options = ("--run", str(spec_file), "--no-private", "--listen", through, "--threads", "1")
            running.enter_context(node.running(*options, *bootstrap))
        return await until(
            nodes,
            lambda statuses: (
                merged_together(statuses, height) and statuses[0].bytes_received > 3 * CIRCUIT_BYTES
            ),
            seconds=seconds,
        )


def main(merges: int) -> int:
    install()
    with (
        tempfile.TemporaryDirectory(prefix="gossamer-relayed-") as folder,
        relay(["node", "relay.mjs"], FOLDER) as address,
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
