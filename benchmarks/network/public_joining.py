"""How reliably a newcomer joins a public swarm by name through a DHT of js-libp2p nodes.

The DHT consists of 30 unmodified @libp2p/kad-dht nodes on three hosts of an emulated internet. Each trial
publishes a new run. A newcomer that knows only three DHT nodes lists swarms until the run appears and then
joins it by name. It succeeds once it has trained and is connected to a member. With ``--killed``, a different
third of the DHT is killed in each trial, between publishing and joining.

Needs root for network namespaces, nftables, and access to the npm registry on first use.

Usage: python -m benchmarks.network.public_joining [--killed] [--tries 20]
"""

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
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

MACHINES, NODES_EACH = 3, 10
PLACES = [Place(number, 100) for number in range(1, MACHINES + 3)]
"""The DHT hosts, then the member's host and the newcomer's."""
SETTLE_S = 5.0
"""Time for the DHT nodes to discover each other."""
PUBLIC_S_MAX = 180.0
TRY_S_MAX = 60.0
POLL_S = 0.5
SPEC = """
name = "public-{number}"
seed = {number}
optimizer.kind = "adamw"
schedule.preset = "constant"
outer.kind = "none"
[model]
layers = 2
width = 64
heads = 4
context = 64
[data]
held_out_bytes = 16384
[train]
steps = 100000
[merge]
robust = true
replicas = 2
newcomers = "earned"
"""


@contextlib.contextmanager
def start_dht(namespaces: list[str]) -> Iterator[list[JsNodes]]:
    """Start NODES_EACH nodes in each network namespace, all in one DHT."""
    machines = [
        JsNodes(f"45.{10 * number}.0.{10 + number}", NODES_EACH, within=("ip", "netns", "exec", namespace))
        for number, namespace in enumerate(namespaces, 1)
    ]
    try:
        for machine in machines:
            machine.start(machines[0].addresses)
        yield machines
    finally:
        for machine in machines:
            machine.kill()


class Node:
    """A Gossamer node with its own home, in a network namespace."""

    def __init__(
        self, folder: Path, namespace: str, bootstrap_peers: list[str], *, niceness: int = 0
    ) -> None:
        self.home = Home.at(folder)
        prepare_home(self.home)
        self._within = ["nice", "-n", str(niceness), "ip", "netns", "exec", namespace]
        self._within += [sys.executable, "-P", "-m", "gossamer"]
        self._public = ["--home", str(folder), "--public"]
        self._public += [word for each in bootstrap_peers for word in ("--bootstrap", each)]
        self._log = folder / "node.log"

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[None]:
        """Run ``gossamer ARGUMENTS --public`` during the block, then kill it."""
        with self._log.open("wb") as log:
            process = subprocess.Popen(
                [*self._within, *arguments, *self._public, "--threads", "1"],
                stdout=log,
                stderr=log,
                env=_environment(),
            )
        try:
            yield
        finally:
            process.kill()
            process.wait()

    async def is_public(self) -> bool:
        """Return whether the run has been published to the DHT."""
        return "run listed in the public DHT" in self._log.read_text(errors="replace")

    async def lists(self, name: str) -> bool:
        """Return whether ``gossamer swarms`` lists ``name``."""
        command = [*self._within, "swarms", *self._public]
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False, env=_environment()
        )
        return name in done.stdout.decode()

    async def has_joined(self) -> bool:
        """Return whether the node has trained and is connected to a member."""
        with contextlib.suppress(GossamerError):
            status = await ask(self.home.control_socket, "status", result_type=NodeStatus, timeout_s=10)
            return status.step > 0 and any(peer.connected for peer in status.peers)
        return False

    def log_tail(self) -> str:
        return self._log.read_text(errors="replace")[-600:] if self._log.exists() else "it has not joined"


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    while not await condition():  # noqa: ASYNC110 - the condition depends on other processes
        await trio.sleep(POLL_S)


def _environment() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}


async def time_to_join_s(
    folder: Path, number: int, namespaces: list[str], machines: list[JsNodes], killed: bool
) -> float | None:
    """Return the seconds from the newcomer's first lookup until it has joined, or None after TRY_S_MAX."""
    bootstrap_peers = [machine.addresses[0] for machine in machines]
    # The member trains continuously on shared cores, so lower its priority.
    member = Node(folder / "member", namespaces[0], bootstrap_peers, niceness=5)
    newcomer = Node(folder / "newcomer", namespaces[1], bootstrap_peers)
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
                await until(newcomer.has_joined)
                return trio.current_time() - begun_s
    print(f"  {newcomer.log_tail()}")
    return None


async def main(tries: int, *, killed: bool) -> int:
    """Return 1 if too few trials succeed."""
    install()
    times_s: list[float] = []
    with (
        internet(PLACES) as hosts,
        start_dht([host.namespace for host in hosts[:MACHINES]]) as machines,
        tempfile.TemporaryDirectory() as folder,
    ):
        namespaces = [host.namespace for host in hosts]
        await trio.sleep(SETTLE_S)
        for number in range(1, tries + 1):
            trial_folder = Path(folder) / str(number)
            trial_folder.mkdir()
            took_s = await time_to_join_s(trial_folder, number, namespaces[MACHINES:], machines, killed)
            print(f"{number}: {'not within a minute' if took_s is None else f'{took_s:.1f} s'}", flush=True)
            times_s += [] if took_s is None else [took_s]
            if killed:
                machines[number % MACHINES].start(machines[(number + 1) % MACHINES].addresses)
                await trio.sleep(SETTLE_S)
    summary = f", median {statistics.median(times_s):.1f} s, maximum {max(times_s):.1f} s" if times_s else ""
    print(f"{len(times_s)} of {tries} newcomers joined within {TRY_S_MAX:g} s{summary}")
    return int(len(times_s) < (0.9 if killed else 1.0) * tries)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tries", type=int, default=20)
    parser.add_argument("--killed", action="store_true", help="kill a third of the DHT nodes in each trial")
    options = parser.parse_args()
    sys.exit(trio.run(lambda: main(options.tries, killed=options.killed)))
