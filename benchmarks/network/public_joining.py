"""From nothing to a member of a public swarm, by way of a hash table of js-libp2p nodes: in how many of N tries?

The table is 30 nodes of @libp2p/kad-dht as it comes from npm, on three machines of a small internet. In each try a run
is made public that nobody knows of. A newcomer who has the addresses of three nodes of the table, and no others, asks
which swarms there are until it sees the run's name, joins by that name, and is in once it has trained and is connected
with a member. With ``--killed`` a third of the table is killed between the two, another one in each try.

It needs root, for the namespaces, nftables, and npm with its registry the first time.

Usage: python -m benchmarks.network.public_joining [--killed] [--tries 20]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import trio

from benchmarks.internet import Place, internet
from benchmarks.network.js_nodes import JsNodes, install
from gossamer.cli.commands.node import prepare_home
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

MACHINES, NODES_EACH = 3, 10
PLACES = [Place(number, 100) for number in range(1, MACHINES + 3)]
"""The machines of the table, the member's and the newcomer's."""
LEARN_S = 5.0
"""For the nodes of the table to hear of each other."""
PUBLIC_S_MAX = 180.0
TRY_S_MAX = 60.0
LOOK_S = 0.5
SPEC = """
name = "public-{number}"
seed = {number}
[model]
layers = 2
width = 64
heads = 4
context = 64
[data]
held_out_bytes = 16384
[train]
steps = 100000
"""


@contextlib.contextmanager
def table(spaces: list[str]) -> Iterator[list[JsNodes]]:
    """One machine in each of ``spaces``, all nodes in one hash table."""
    machines = [
        JsNodes(f"45.{10 * number}.0.{10 + number}", NODES_EACH, within=("ip", "netns", "exec", space))
        for number, space in enumerate(spaces, 1)
    ]
    try:
        for machine in machines:
            machine.start(machines[0].addresses)
        yield machines
    finally:
        for machine in machines:
            machine.kill()


class Node:
    """A node of Gossamer in ``space``, in a home of its own."""

    def __init__(self, folder: Path, space: str, entrances: list[str], *, niceness: int = 0) -> None:
        self.home = Home.at(folder)
        prepare_home(self.home)
        self._within = ["nice", "-n", str(niceness), "ip", "netns", "exec", space]
        self._within += [sys.executable, "-P", "-m", "gossamer"]
        self._public = ["--home", str(folder), "--public"]
        self._public += [word for each in entrances for word in ("--bootstrap", each)]
        self._log = folder / "node.log"

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[None]:
        """``gossamer ARGUMENTS --public`` for the length of the block; killed then."""
        with self._log.open("wb") as log:
            process = subprocess.Popen(
                [*self._within, *arguments, *self._public, "--threads", "1"],
                stdout=log,
                stderr=log,
                env=_world(),
            )
        try:
            yield
        finally:
            process.kill()
            process.wait()

    async def is_public(self) -> bool:
        """Whether the table has been told of its run."""
        return "knows this run" in self._log.read_text(errors="replace")

    async def lists(self, name: str) -> bool:
        """Whether ``gossamer swarms`` has ``name`` in what it prints."""
        command = [*self._within, "swarms", *self._public]
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False, env=_world()
        )
        return name in done.stdout.decode()

    async def is_in(self) -> bool:
        """Whether it trains and is connected with a member."""
        with contextlib.suppress(GossamerError):
            status = await ask(self.home.control_socket, "status", result_type=NodeStatus, timeout_s=10)
            return status.step > 0 and any(peer.connected for peer in status.peers)
        return False

    def last_words(self) -> str:
        """The end of its log."""
        return self._log.read_text(errors="replace")[-600:] if self._log.exists() else "it has not joined"


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait until it holds."""
    while not await condition():  # noqa: ASYNC110 - what is waited for is in other processes
        await trio.sleep(LOOK_S)


def _world() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}


async def joined_s(
    folder: Path, number: int, spaces: list[str], machines: list[JsNodes], killed: bool
) -> float | None:
    """How long the newcomer took from its first question on; None where it was not in after TRY_S_MAX."""
    entrances = [machine.addresses[0] for machine in machines]
    # They share the cores of one machine, and a member trains all the time.
    member = Node(folder / "member", spaces[0], entrances, niceness=5)
    newcomer = Node(folder / "newcomer", spaces[1], entrances)
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC.format(number=number))
    with member.running("run", "--run", str(spec_file)):
        with trio.fail_after(PUBLIC_S_MAX):
            await until(member.is_public)
        if killed:
            machines[number % MACHINES].kill()
        begun_s = trio.current_time()
        with trio.move_on_after(TRY_S_MAX):
            await until(lambda: newcomer.lists(f"public-{number} "))
            print(f"  listed after {trio.current_time() - begun_s:.1f} s", flush=True)
            with newcomer.running("join", f"public-{number}"):
                await until(newcomer.is_in)
                return trio.current_time() - begun_s
    print(f"  {newcomer.last_words()}")
    return None


async def main(tries: int, *, killed: bool) -> int:
    """Returns the exit code: 1 where fewer tries worked than are promised."""
    install()
    times_s: list[float] = []
    with (
        internet(PLACES) as hosts,
        table([host.namespace for host in hosts[:MACHINES]]) as machines,
        tempfile.TemporaryDirectory() as folder,
    ):
        spaces = [host.namespace for host in hosts]
        await trio.sleep(LEARN_S)
        for number in range(1, tries + 1):
            place = Path(folder) / str(number)
            place.mkdir()
            took_s = await joined_s(place, number, spaces[MACHINES:], machines, killed)
            print(f"{number}: {'not within a minute' if took_s is None else f'{took_s:.1f} s'}", flush=True)
            times_s += [] if took_s is None else [took_s]
            if killed:
                machines[number % MACHINES].start(machines[(number + 1) % MACHINES].addresses)
                await trio.sleep(LEARN_S)
    middle = f", median {statistics.median(times_s):.1f} s, most {max(times_s):.1f} s" if times_s else ""
    print(f"{len(times_s)} of {tries} newcomers were in within {TRY_S_MAX:g} s{middle}")
    return int(len(times_s) < (0.9 if killed else 1.0) * tries)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tries", type=int, default=20)
    parser.add_argument("--killed", action="store_true", help="kill a third of the table's nodes in each try")
    given = parser.parse_args()
    sys.exit(trio.run(lambda: main(given.tries, killed=given.killed)))
