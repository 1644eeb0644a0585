"""Measure how often hole punching connects two nodes behind NAT, with the help of one public node.

    python -m tests.process.network.punching [TRIES]

Needs root on Linux, and nft. Prints one line per attempt, and exits with 1 if fewer than 80% succeed.
"""

import contextlib
import sys
import tempfile
from pathlib import Path

import trio

from gossamer.node.status import NodeStatus
from tests.process.internet import Place, internet
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, until

PLACES = Place(1, 100), Place(2, 50, hidden=True), Place(3, 50, hidden=True)
SUCCESS_RATE_MIN = 0.8


async def meet(folder: Path, *, seconds: float) -> list[NodeStatus]:
    """Start three nodes, and return their statuses once the two behind NAT are connected without a relay.

    Both must also have finished their reachability checks. One of them needs no result to be dialled directly.
    """
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC)
    with internet(PLACES) as spaces, contextlib.ExitStack() as running:
        nodes = [SingleNode(folder, f"h{number}", namespace=space) for number, space in enumerate(spaces)]
        public, *hidden = nodes
        bootstrap = f"/ip4/45.10.0.11/tcp/4100/p2p/{public.peer}"
        running.enter_context(public.running("--run", str(spec_file), "--no-private", "--threads", "1"))
        for node in hidden:
            joins = ("--run", str(spec_file), "--no-private", "--bootstrap", bootstrap, "--threads", "1")
            running.enter_context(node.running(*joins))

        def connected_directly(statuses: list[NodeStatus]) -> bool:
            return all(
                peer.connected and peer.relay is None
                for status, other in ((statuses[1], hidden[1]), (statuses[2], hidden[0]))
                for peer in status.peers
                if peer.peer == other.peer
            ) and all(len(status.peers) == 2 for status in statuses)

        def have_met(statuses: list[NodeStatus]) -> bool:
            return connected_directly(statuses) and all(status.reach != "unknown" for status in statuses[1:])

        return await until(nodes, have_met, seconds=seconds)


def main(tries: int) -> int:
    succeeded = 0
    for number in range(1, tries + 1):
        with tempfile.TemporaryDirectory(prefix="gossamer-punching-") as folder:
            try:
                trio.run(lambda: meet(Path(folder), seconds=120))
            except AssertionError:
                print(f"try {number}: only through the relay", flush=True)
            else:
                succeeded += 1
                print(f"try {number}: directly", flush=True)
    print(f"{succeeded} of {tries}")
    return int(succeeded < SUCCESS_RATE_MIN * tries)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 10))
