"""Do homes without any forwarded port merge over a direct connection, with only kubo nodes outside?

In each try the founder runs with ``--relays`` and prints an invite, and the other homes use it in a plain
``gossamer join``. A try succeeds when all have the same merge, to which all contributed, and every pair is connected
without a relay. With ``--random-ports`` hole punching cannot work: a try then succeeds when every node says so, in its
status and its log, within a minute of the first contact. Needs root, nftables and kubo; ``--delay-ms`` also needs
vde-switch and vde-wirefilter.

Usage: python -m benchmarks.network.public_relays [--tries 10] [--homes 2] [--private] [--random-ports]
    [--delay-ms 20,60]
"""

import argparse
import contextlib
import itertools
import json
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from benchmarks.internet import Host, Place, Unavailable, internet
from benchmarks.network.kubo import add_ipfs_option, kubo_network
from gossamer.node.status import NodeStatus
from tests.process.single_node import SingleNode
from tests.process.swarm import gossamer, report_same_merge

KUBO_PLACES = [Place(subnet, 100) for subnet in (1, 2, 3)]
HOME_MBIT_PER_S = 20
TRY_S_MAX = 180.0
WARNING_S_MAX = 60.0
POLL_S = 0.5
SUCCESS_RATE_MIN = 0.8
WARNING = "hole punching failed"
SPEC = """
name = "between-homes"
init = "per-peer"
optimizer.kind = "adamw"
merge.robust = false
outer.kind = "none"
[model]
layers = 2
width = 128
heads = 4
context = 32
[data]
held_out_bytes = 16384
[train]
steps = 10000
batch = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 200 }]
"""
"""The model's weights are many times larger than the data limit of one circuit."""


async def wait_for(nodes: Sequence[SingleNode], condition: Callable[[list[NodeStatus]], bool]) -> float:
    """Return the time at which the nodes' statuses meet ``condition``. Raises ChildProcessError if a node exits."""
    while True:
        for node in nodes:
            if not node.up:
                raise ChildProcessError(f"{node.name} has exited")
            await node.refresh()
        statuses = [node.status for node in nodes if node.status is not None]
        if len(statuses) == len(nodes) and condition(statuses):
            return trio.current_time()
        await trio.sleep(POLL_S)


def all_direct(statuses: list[NodeStatus]) -> bool:
    """Return whether every pair is connected without a relay."""
    direct = [[peer for peer in each.peers if peer.connected and peer.relay is None] for each in statuses]
    return all(len(peers) == len(statuses) - 1 for peers in direct)


def merged_directly(statuses: list[NodeStatus]) -> bool:
    """Return whether all nodes are connected directly and have the same merge, to which all contributed."""
    merge = statuses[0].last_merge
    complete = merge is not None and len(merge.contributors) == len(statuses)
    return complete and report_same_merge(statuses, 1) and all_direct(statuses)


def all_warn(statuses: list[NodeStatus]) -> bool:
    """Return whether every status reports that hole punching failed."""
    return all(any(WARNING in problem for problem in status.problems) for status in statuses)


def log_of(node: SingleNode) -> str:
    return (node.home.logs_folder / "node.log").read_text(errors="replace")


async def play(nodes: Sequence[SingleNode], options: Sequence[str], *, expect_warning: bool) -> float | None:
    """Return the seconds from ``join`` to the merge, or from first contact to the warning, or None on failure."""
    founder, *friends = nodes
    with contextlib.ExitStack() as running:
        running.enter_context(founder.running(*options, "--threads", "1", "--wait-for", str(len(nodes))))
        await wait_for([founder], lambda statuses: bool(statuses[0].addresses))
        done = await trio.to_thread.run_sync(gossamer, "invite", "--json", "--home", founder.home.data_folder)
        if done.returncode:
            raise ChildProcessError(f"there is no invite: {done.stderr}")
        invite, start_s = json.loads(done.stdout)["invite"], trio.current_time()
        for friend in friends:
            running.enter_context(friend.running(invite, "--threads", "1", verb="join"))
        if not expect_warning:
            return await wait_for(nodes, merged_directly) - start_s
        contact_s = await wait_for(friends, lambda statuses: any(each.bytes_received for each in statuses))
        took_s = await wait_for(nodes, all_warn) - contact_s
        return took_s if took_s <= WARNING_S_MAX and all(WARNING in log_of(node) for node in nodes) else None


async def try_once(folder: Path, homes: Sequence[Host], options: list[str], *, warns: bool) -> float | None:
    """One try with new identities. Prints the end of each log if it fails."""
    nodes = [
        SingleNode(folder, f"home{number}", namespace=home.namespace) for number, home in enumerate(homes)
    ]
    took_s = None
    try:
        with trio.move_on_after(TRY_S_MAX):
            took_s = await play(nodes, options, expect_warning=warns)
    except ChildProcessError as error:
        print(f"  {error}")
    for node in nodes:
        if took_s is None and node.process is not None:
            print(f"  {node.name}: {node.log_tail()}")
    return took_s


def measure(folder: Path, arguments: argparse.Namespace) -> list[float]:
    """Return the times of the successful tries."""
    spec_file = arguments.run or folder / "run.toml"
    if arguments.run is None:
        spec_file.write_text(SPEC)
    delays_ms = itertools.cycle(map(float, arguments.delay_ms.split(",")))
    homes = [
        Place(
            4 + number,
            HOME_MBIT_PER_S,
            hidden=True,
            random_ports=arguments.random_ports,
            delay_ms=next(delays_ms),
        )
        for number in range(arguments.homes)
    ]
    times_s = []
    for number in range(1, arguments.tries + 1):
        place = folder / f"try{number}"
        place.mkdir()
        # Everything is new in each try: a relay grants one IP address only eight slots.
        with (
            internet([*KUBO_PLACES, *homes]) as hosts,
            kubo_network(arguments.ipfs, hosts[: len(KUBO_PLACES)], place) as kubos,
        ):
            options = ["--run", str(spec_file), "--relays", "--bootstrap", kubos[0].address]
            options += [] if arguments.private else ["--no-private"]
            took_s = trio.run(
                partial(try_once, place, hosts[len(KUBO_PLACES) :], options, warns=arguments.random_ports)
            )
        print(f"try {number}: {'FAILED' if took_s is None else f'{took_s:.1f} s'}", flush=True)
        times_s += [] if took_s is None else [took_s]
    return times_s


def main() -> int:
    """Return 1 if fewer than 80% of the tries succeed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tries", type=int, default=10)
    parser.add_argument("--homes", type=int, default=2)
    parser.add_argument("--private", action="store_true", help="a private swarm")
    parser.add_argument("--random-ports", action="store_true", help="routers on which hole punching fails")
    parser.add_argument("--delay-ms", default="0", help="one-way delay of each home's link, such as 10,60")
    parser.add_argument("--run", type=Path, help="a run spec to use instead of the built-in one")
    parser.add_argument("--keep", type=Path, help="a new folder in which the homes and their logs are kept")
    add_ipfs_option(parser)
    arguments = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory(prefix="gossamer-relays-") as temporary:
            folder = (arguments.keep or Path(temporary)).resolve()
            folder.mkdir(exist_ok=True)
            times_s = measure(folder, arguments)
    except Unavailable as error:
        sys.exit(str(error))
    outcome = (
        "warned in time, after the first contact" if arguments.random_ports else "merged directly, after join"
    )
    spread = ""
    if times_s:
        spread = f": median {statistics.median(times_s):.1f} s ({min(times_s):.1f} to {max(times_s):.1f})"
    print(f"{len(times_s)} of {arguments.tries} {outcome}{spread}")
    return int(len(times_s) < SUCCESS_RATE_MIN * arguments.tries)


if __name__ == "__main__":
    sys.exit(main())
