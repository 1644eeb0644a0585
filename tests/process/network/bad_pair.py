"""Three members on 5 Mbit/s uplinks, two of which cannot reach each other. Needs root, iproute2 and nftables.

    python -m tests.process.network.bad_pair

The command merges 10 MB at a time, and needs a few minutes and about 6 GB of memory.
"""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import trio

from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RECIPE
from tests.process.network.namespaces import ip, local_network
from tests.process.single_node import SingleNode
from tests.process.swarm import ENDLESS, merged_together, until

MEMBERS = 3
UPLINK = ("rate", "5mbit", "burst", "16kb", "latency", "100ms")
FULL_WIDTH = 1024
"""The width of a model with 38M values, which take 10 MB at two bits each."""
FULL_STEP_S = 4.0
"""Longer than a step computes, so that three trainers leave the nodes some CPU time."""
FULL_WAIT_S = 900.0


def spec_of(width: int) -> str:
    """Return the recipe of new runs, with steps that are cheap for a model of any width."""
    return f"""
        name = "bad-pair"
        recipe = {RECIPE}
        model = {{ layers = 3, width = {width}, context = 8 }}
        data.held_out_bytes = 4096
        optimizer.kind = "adamw"
        exchange.every_steps = 10
        train = {{ steps = {ENDLESS}, batch = 1 }}
    """


def block(namespace: str, address: str) -> None:
    """Make the host of ``namespace`` drop all packets from ``address``."""
    rules = f"chain input {{ type filter hook input priority 0; ip saddr {address} drop; }}"
    ip("netns", "exec", namespace, "nft", f"table ip pair {{ {rules}; }}")


@contextlib.contextmanager
def members(folder: Path, spec: str) -> Iterator[list[SingleNode]]:
    """Yield the running members. The first is the only one that reaches both others."""
    (spec_file := folder / "run.toml").write_text(spec)
    with local_network(MEMBERS) as spaces, contextlib.ExitStack() as running:
        for space in spaces:
            ip("netns", "exec", space, "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", *UPLINK)
        block(spaces[1], "10.77.0.3")
        block(spaces[2], "10.77.0.2")
        nodes = [SingleNode(folder, f"m{number}", namespace=space) for number, space in enumerate(spaces)]
        for node in nodes:
            node.home.config_file.write_text("measure = []\n")  # Evaluations would take most of the CPU time.
        options = ("--run", str(spec_file), "--no-private", "--threads", "1", "--wait-for", str(MEMBERS))
        running.enter_context(nodes[0].running(*options))
        for node in nodes[1:]:
            running.enter_context(
                node.running(*options, "--bootstrap", f"/ip4/10.77.0.1/tcp/4100/p2p/{nodes[0].peer}")
            )
        yield nodes


async def merge_twice(folder: Path, *, width: int, seconds: float) -> list[list[NodeStatus]]:
    """Return the members' statuses after each of two merges that have all contributions and equal hashes."""
    with members(folder, spec_of(width)) as nodes:
        first = await until(nodes, merged_together, seconds=seconds)
        height = first[0].last_merge.height + 1
        return [
            first,
            await until(nodes, lambda statuses: merged_together(statuses, height), seconds=seconds),
        ]


async def main() -> None:
    os.environ["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[1] / "paced"), os.getcwd()])
    os.environ["PACED_STEP_S"] = str(FULL_STEP_S)
    began_s = trio.current_time()
    with tempfile.TemporaryDirectory() as folder:
        for statuses in await merge_twice(Path(folder), width=FULL_WIDTH, seconds=FULL_WAIT_S):
            merge = statuses[0].last_merge
            print(
                f"merge {merge.height}: all contributed, weights {merge.weights_hash[:12]}, {merge.duration_s:.0f} s"
            )
    print(f"{trio.current_time() - began_s:.0f} s in all")


if __name__ == "__main__":
    trio.run(main)
