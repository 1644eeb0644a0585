"""Run daemons in network namespaces on one switch, each behind a link that is rate-limited in both directions.

The namespaces are removed at the end of the block. Needs root on Linux and iproute2.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import psutil
import trio

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import MergeNow, ask
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

PORT = 4100
SWITCH = "gossamer-switch"
STOP_S_MAX = 20.0
POLL_S = 0.1
MERGE_S_MAX = 120.0


class NeedsRoot(GossamerError):
    """The network namespaces could not be created."""


@contextlib.contextmanager
def shaped_hosts(mbit_per_s: Sequence[float]) -> Iterator[list[ShapedHost]]:
    """Yield one host per link rate in ``mbit_per_s``. A rate of 0 is unlimited. Raises NeedsRoot."""
    hosts = [
        ShapedHost(f"gossamer-{number}", f"10.78.0.{number}") for number in range(1, len(mbit_per_s) + 1)
    ]
    namespaces = [SWITCH, *(host.namespace for host in hosts)]
    _delete_namespaces(namespaces)
    try:
        for namespace in namespaces:
            _run("ip", "netns", "add", namespace)
        _run("ip", "-n", SWITCH, "link", "add", "switch", "type", "bridge")
        _run("ip", "-n", SWITCH, "link", "set", "switch", "up")
        for number, (host, rate) in enumerate(zip(hosts, mbit_per_s, strict=True), start=1):
            ends = ((SWITCH, f"port{number}"), (host.namespace, "eth0"))
            (_, port), (namespace, interface) = ends
            _run(
                "ip", "-n", SWITCH, "link", "add", port, "type", "veth", "peer", interface, "netns", namespace
            )
            _run("ip", "-n", SWITCH, "link", "set", port, "master", "switch", "up")
            _run("ip", "-n", namespace, "addr", "add", f"{host.address}/24", "dev", interface)
            _run("ip", "-n", namespace, "link", "set", "lo", "up")
            _run("ip", "-n", namespace, "link", "set", interface, "up")
            for where, device in ends if rate else ():
                shape = ["rate", f"{rate:g}mbit", "burst", "64kb", "latency", "200ms"]
                _run("tc", "-n", where, "qdisc", "add", "dev", device, "root", "tbf", *shape)
        yield hosts
    finally:
        _delete_namespaces(namespaces)


@dataclass(frozen=True, slots=True)
class ShapedHost:
    """A simulated machine: its network namespace and its IP address."""

    namespace: str
    address: str


class Daemon:
    """``gossamer run`` on a host, with its home under ``folder``. It is killed at the end of the block.

    ``program`` is what Python runs. A benchmark can substitute a hostile implementation.
    """

    def __init__(
        self,
        host: ShapedHost,
        folder: Path,
        arguments: Sequence[str | Path],
        *,
        core: int | None = None,
        program: Sequence[str] = ("-m", "gossamer"),
    ) -> None:
        self._host = host
        self._home = Home.at(folder / host.namespace)
        self._log = folder / f"{host.namespace}.log"
        self.peer = prepare_home(self._home)[0]
        pinned = [] if core is None else ["taskset", "-c", str(core)]
        self._command = [
            "ip",
            "netns",
            "exec",
            host.namespace,
            *pinned,
            sys.executable,
            "-P",
            *program,
            "run",
        ]
        self._command += ["--home", str(self._home.data_folder), "--threads", "1"]
        self._command += ["--listen", f"/ip4/{host.address}/tcp/{PORT}", "--parent", str(os.getpid())]
        self._command += map(str, arguments)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"/ip4/{self._host.address}/tcp/{PORT}/p2p/{self.peer}"

    def __enter__(self) -> Daemon:
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[1])},
            )
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait(STOP_S_MAX)

    @property
    def process(self) -> psutil.Process:
        assert self._process is not None
        return psutil.Process(self._process.pid)

    @property
    def home(self) -> Path:
        return self._home.data_folder

    async def status(self) -> NodeStatus | None:
        """Return the daemon's status, or None if it does not answer."""
        try:
            return await ask(self._home.control_socket, "status", result_type=NodeStatus, timeout_s=10)
        except GossamerError:
            return None

    async def until(self, condition: Callable[[NodeStatus], bool]) -> NodeStatus:
        while True:
            status = await self.status()
            if status is not None and condition(status):
                return status
            await trio.sleep(POLL_S)

    async def merge_now(self) -> None:
        """Request a global merge. Raises GossamerError."""
        await ask(self._home.control_socket, "merge_now", MergeNow(), timeout_s=MERGE_S_MAX)

    def first_logged_s(self, event: str) -> float | None:
        """Return the Unix time at which ``event`` was first logged, or None if it has not been."""
        for line in self._log.read_text(errors="replace").splitlines():
            with contextlib.suppress(msgspec.MsgspecError):
                entry = msgspec.json.decode(line, type=dict[str, Any])
                if entry.get("event") == event:
                    return datetime.fromisoformat(entry["ts"]).timestamp()
        return None

    def log_tail(self) -> str:
        return self._log.read_text(errors="replace")[-600:]


def _delete_namespaces(namespaces: Sequence[str]) -> None:
    for namespace in namespaces:
        subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NeedsRoot(
            f"{' '.join(command)}: {done.stderr.strip()}",
            why="the benchmark runs each daemon in its own network namespace",
            fix="run it as root, with iproute2 installed",
        )
