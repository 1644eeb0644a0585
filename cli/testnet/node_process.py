"""Manage a ``gossamer run`` child process, with its home and its log file.

The node's state is read only through its control socket. ``--parent`` makes the node exit if this process
dies. The home and the port stay the same across restarts, so that peers can find a restarted node again.
"""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
import trio

from gossamer.cli.testnet.live_view import NodeRow
from gossamer.common.errors import GossamerError
from gossamer.common.system.processes import DETACHED
from gossamer.node.daemon.control.socket import Stop, ask
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.params import Params
from gossamer.node.status import NodeStatus
from gossamer.training.data.parsing.columns import NO_COLUMNS

STATUS_TIMEOUT_S = 10.0
WORK_S_MAX = 3600.0
"""Timeout for evaluating, sampling or exporting. It allows for a large model on a busy machine."""
LOG_LINES_SHOWN = 3
SAMPLE_EVERY_S = 10.0
BUSY_SHARE = 0.1
"""The fraction of one CPU above which a node counts as busy. An idle node uses less."""


class NodeProcess:
    """A node process that can be killed and restarted with the same identity."""

    def __init__(
        self,
        folder: Path,
        name: str,
        *,
        port: int,
        part: str,
        spec_file: Path,
        alone: bool,
        base: Path | None = None,
        data: Path | None = None,
    ) -> None:
        """``base`` is the model to start from. The node trains on ``part`` of ``data``, or else on all of it."""
        self.name = name
        self.part = part
        self.alone = alone
        self.home = Home.at(folder / name)
        self.log_file = self.home.logs_folder / "node.log"
        self.starts = 0
        self.status: NodeStatus | None = None
        self._port = port
        self._spec_file = spec_file
        self._base = base
        self._data = data
        self.columns = NO_COLUMNS
        self.measure: Collection[MeasuredLoss] = ("start", "own", "merged", "curve")
        """The held-out losses that the node computes."""
        self.settings: dict[str, str] = {}
        """Further settings, by name. They override the node's settings file."""
        self.key_file: Path | None = None
        """The key of the swarm, which is open without one."""
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = False
        self._answered = False

    @property
    def up(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def is_running(self) -> bool:
        """True while any of the member's processes is left."""
        return self.up

    @property
    def finished(self) -> bool:
        """True once the node has trained, merged and measured the result."""
        status = self.status if self.up and self._answered else None
        return status is not None and status.phase == "finished" and not status.measuring

    @property
    def state(self) -> str:
        """The phase that the node reports, or how its process ended."""
        if not self.up:
            if self._killed:
                return "killed"
            return "starting" if self._process is None else f"died ({self._process.returncode})"
        return self.status.phase if self.status is not None and self._answered else "starting"

    @property
    def address(self) -> str:
        return f"/ip4/127.0.0.1/tcp/{self._port}/p2p/{prepare_home(self.home)[0]}"

    def start(self, bootstrap: Sequence[str]) -> None:
        prepare_home(self.home)
        with self.log_file.open("ab") as log:
            # Ctrl-C must reach only the supervisor, which stops the nodes cleanly.
            self._process = subprocess.Popen(  # noqa: S603 - our own interpreter, our own arguments
                self.command(bootstrap),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environment(),
                **DETACHED,
            )
        self.starts += 1
        self._killed = self._answered = False

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        command = [sys.executable, "-P", "-m", "gossamer", "run", "--home", str(self.home.data_folder)]
        command += ["--run", str(self._spec_file), "--threads", "1", "--json"]
        command += ["--part", self.part] if self.part else []
        command += ["--listen", f"/ip4/127.0.0.1/tcp/{self._port}", "--parent", str(os.getpid())]
        command += ["--no-private"] if self.key_file is None else ["--swarm-key", str(self.key_file)]
        if self._base is not None:
            command += ["--base", str(self._base)]
        if self._data is not None:
            command += ["--data", str(self._data)]
        if self.columns:
            command += ["--columns", str(self.columns)]
        for address in bootstrap:
            command += ["--bootstrap", address]
        return command

    def environment(self) -> dict[str, str]:
        return _node_environment(self.name, self.measure, self.settings)

    def kill(self) -> None:
        """End the process at once. To the other nodes, this looks like a power cut."""
        if self._process is not None and self._process.poll() is None:
            self._killed = True
            self._process.kill()
            self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM, which makes the node notify its peers, write a checkpoint and exit. Windows kills it."""
        if self._process is not None and self.up:
            self._process.terminate()

    async def stop(self) -> None:
        """Ask the node to stop cleanly. If it does not answer, ``terminate`` it."""
        if self.is_running:
            try:
                await ask(self.home.control_socket, "stop", Stop(), timeout_s=STATUS_TIMEOUT_S)
            except GossamerError:
                self.terminate()

    async def wait_for_exit(self) -> None:
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                await trio.to_thread.run_sync(self._process.wait, STATUS_TIMEOUT_S)

    async def refresh(self) -> None:
        """Refresh ``status``. If the node does not respond, the previous status is retained."""
        if not self.up:
            return
        try:
            self.status = await ask(
                self.home.control_socket, "status", result_type=NodeStatus, timeout_s=STATUS_TIMEOUT_S
            )
            self._answered = True
        except GossamerError:
            return

    async def ask(self, method: str, params: Params) -> dict[str, Any]:
        """Call a control-socket method that may take a long time."""
        return await ask(self.home.control_socket, method, params, timeout_s=WORK_S_MAX)

    def row(self) -> NodeRow:
        return NodeRow(
            name=self.name,
            alone=self.alone,
            part=self.part,
            state=self.state,
            pid=self._process.pid if self._process is not None and self.up else None,
            home=str(self.home.data_folder),
            restarts=max(self.starts - 1, 0),
            status=self.status,
        )

    def log_tail(self) -> str:
        lines = self.log_file.read_text("utf-8", "replace").splitlines() if self.log_file.exists() else []
        return " / ".join(line.strip() for line in lines[-LOG_LINES_SHOWN:]) or "its log is empty"


class StallDetector:
    """Detects stalled ``nodes`` by their lack of activity rather than by a fixed timeout.

    A large model can take minutes to load or to take a step, especially if many processes share few CPUs. So CPU
    use also counts as activity: a node that is stuck waiting uses almost none. All times must come from one clock.
    """

    def __init__(self, nodes: Sequence[NodeProcess], now_s: float) -> None:
        self._nodes = nodes
        self._states: list[object] = []
        self._cpu_s: dict[int, float] = {}
        self._sampled_s = self._active_s = now_s

    def idle_s(self, now_s: float) -> float:
        """Return the seconds since any node last changed its state or step, or used the CPU."""
        states: list[object] = [
            (node.state, node.status and node.status.step, node.starts) for node in self._nodes
        ]
        if states != self._states:
            self._states, self._active_s = states, now_s
        if now_s - self._sampled_s >= SAMPLE_EVERY_S:
            if self._any_busy(now_s - self._sampled_s):
                self._active_s = now_s
            self._sampled_s = now_s
        return now_s - self._active_s

    def _any_busy(self, elapsed_s: float) -> bool:
        before, self._cpu_s = self._cpu_s, {}
        for node in self._nodes:
            if (pid := node.row().pid) is not None:
                with contextlib.suppress(psutil.Error):
                    family = [process := psutil.Process(pid), *process.children(recursive=True)]
                    self._cpu_s[pid] = sum(sum(each.cpu_times()[:2]) for each in family)
        return any(
            cpu_s - before.get(pid, 0.0) > BUSY_SHARE * elapsed_s for pid, cpu_s in self._cpu_s.items()
        )


def free_ports(count: int) -> list[int]:
    """Return ``count`` free loopback ports. All stay bound until the last is chosen, so they are distinct."""
    with contextlib.ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [sock.getsockname()[1] for sock in sockets]


def _node_environment(
    name: str, measure: Collection[MeasuredLoss], settings: Mapping[str, str]
) -> dict[str, str]:
    """Return a node's environment: ours with one thread, no bandwidth limits and no automatic pauses.

    Of the GOSSAMER_ settings, it keeps only one that describes the data and has no flag.
    """
    own = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith("GOSSAMER_") or key == "GOSSAMER_PLAIN_COMPLETIONS"
    }
    return own | {
        "OMP_NUM_THREADS": "1",
        "PYTHONUNBUFFERED": "1",
        "GOSSAMER_NAME": name,
        "GOSSAMER_MEASURE": ",".join(measure),
        "GOSSAMER_LOG_FORMAT": "console",
        "GOSSAMER_UPLOAD_BYTES_PER_S_MAX": "0",
        "GOSSAMER_DOWNLOAD_BYTES_PER_S_MAX": "0",
        "GOSSAMER_PAUSE_ON_BATTERY": "false",
        "GOSSAMER_PAUSE_FOR_GPU": "false",
        **{f"GOSSAMER_{key.upper()}": value for key, value in settings.items()},
    }
