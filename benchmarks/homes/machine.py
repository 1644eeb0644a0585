"""One user's machine in ``benchmarks.homes.walkthrough``: a host, a home directory and its terminals."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import trio

from benchmarks.homes.readme import Command
from benchmarks.internet import Host
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.folder import Home
from gossamer.node.status import MergeReport, NodeStatus

COMMAND_S_MAX = 300.0
STATUS_S_MAX = 10.0
POLL_S = 0.5


class WalkthroughFailed(Exception):
    """The scenario cannot continue. The message says where it stopped."""


class ObservedMerge(NamedTuple):
    """A merge, and when a node first reported it."""

    at_s: float
    report: MergeReport


class HomeMachine:
    """Runs commands with default settings and an empty Hugging Face cache. All output goes to ``log_file``."""

    def __init__(self, name: str, host: Host, folder: Path) -> None:
        self.name = name
        self.folder = folder / name
        """The user's home directory, where commands are typed."""
        self.folder.mkdir()
        self.log_file = folder / f"{name}.log"
        self.status: NodeStatus | None = None
        """The latest status of the running node; None before it has answered."""
        self.merges: list[ObservedMerge] = []
        self._host = host
        self._node: subprocess.Popen[bytes] | None = None
        self._environment = {
            "HOME": str(self.folder),
            "PATH": os.environ["PATH"],
            "LANG": "C.UTF-8",
            "PYTHONPATH": str(Path(__file__).parents[2]),
            # Three machines share this one's cores.
            "OMP_NUM_THREADS": "1",
            "GOSSAMER_THREADS": "1",
        }
        with mock.patch.dict(os.environ, self._environment, clear=True):
            self._control_socket = Home.locate(None, os.environ).control_socket

    async def run(self, command: Command) -> str:
        """Run a command to its end and return its standard output. Raises Failed."""
        with trio.move_on_after(COMMAND_S_MAX):
            process = self._launch(command, stdout=subprocess.PIPE)
            try:
                output, _ = await trio.to_thread.run_sync(process.communicate, abandon_on_cancel=True)
            finally:
                process.kill()
                process.wait()
            self._log(output.decode())
            if process.returncode:
                raise WalkthroughFailed(
                    f"{self.name}: `{' '.join(command[:2])}` exited with code {process.returncode}"
                )
            return output.decode()
        raise WalkthroughFailed(
            f"{self.name}: `{' '.join(command[:2])}` did not end within {COMMAND_S_MAX:g} s"
        )

    def start(self, command: Command) -> None:
        """Start the node in the background."""
        self._node = self._launch(command)

    async def stop(self) -> None:
        """Press Ctrl-C in the node's terminal and wait for it to exit. Raises Failed."""
        node = self._detach()
        self._log("^C\n")
        node.send_signal(signal.SIGINT)
        try:
            code = await trio.to_thread.run_sync(node.wait, COMMAND_S_MAX, abandon_on_cancel=True)
        except subprocess.TimeoutExpired:
            raise WalkthroughFailed(f"{self.name}: the node ignored Ctrl-C for {COMMAND_S_MAX:g} s") from None
        if code:
            raise WalkthroughFailed(f"{self.name}: after Ctrl-C the node exited with code {code}")

    def kill(self) -> None:
        if self._node is not None:
            node = self._detach()
            node.kill()
            node.wait()
            self._log("Killed\n")

    async def watch(self) -> None:
        """Keep ``status`` and ``merges`` up to date. Raises Failed when the node exits by itself."""
        while True:
            await trio.sleep(POLL_S)
            if (node := self._node) is None:
                continue
            if node.poll() is not None:
                raise WalkthroughFailed(f"{self.name}: the node exited with code {node.returncode}")
            with contextlib.suppress(GossamerError):
                status = await ask(
                    self._control_socket, "status", result_type=NodeStatus, timeout_s=STATUS_S_MAX
                )
                if node is self._node:
                    self._record(status)

    def _record(self, status: NodeStatus) -> None:
        self.status, last = status, status.last_merge
        if last is not None and not (self.merges and self.merges[-1].report.record == last.record):
            self.merges.append(ObservedMerge(trio.current_time(), last))

    def _detach(self) -> subprocess.Popen[bytes]:
        assert self._node is not None
        node, self._node, self.status = self._node, None, None
        return node

    def _launch(self, command: Command, *, stdout: int | None = None) -> subprocess.Popen[bytes]:
        program = {"gossamer": (sys.executable, "-P", "-m", "gossamer"), "python": (sys.executable,)}[
            command[0]
        ]
        self._log(f"$ {shlex.join(command)}\n")
        with self.log_file.open("ab") as log:
            return subprocess.Popen(
                self._host.command(*program, *command[1:]),
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
                cwd=self.folder,
                env=self._environment,
                start_new_session=True,
            )

    def _log(self, text: str) -> None:
        with self.log_file.open("a") as log:
            log.write(text)
