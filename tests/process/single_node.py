"""Run a real node with custom options, or another program, optionally in a network namespace."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus


@contextmanager
def running(
    command: Sequence[str], log_file: Path, *, namespace: str | None = None, variables=()
) -> Iterator[subprocess.Popen[bytes]]:
    """Run this Python interpreter with the arguments ``command``, and kill it when the block ends."""
    within = [] if namespace is None else ["ip", "netns", "exec", namespace]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
    with log_file.open("ab") as log:
        process = subprocess.Popen(
            [*within, sys.executable, "-P", *command],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=environment | {"OMP_NUM_THREADS": "1"} | dict(variables),
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


class SingleNode:
    """A home and its node process. ``until`` accepts it in place of a NodeProcess."""

    def __init__(self, folder: Path, name: str, *, namespace: str | None = None, apart: bool = False) -> None:
        """With ``apart``, it has Linux's default home, whose three folders differ. ``variables`` select the home."""
        self.name = name
        self.home, self.variables = Home.at(folder / name), {"GOSSAMER_HOME": str(folder / name)}
        if sys.platform == "linux" and apart:
            parts = {f"XDG_{each.upper()}_HOME": folder / name / each for each in ("config", "data", "state")}
            self.home = Home(*(each.resolve() / "gossamer" for each in parts.values()))
            self.variables = {key: str(each.resolve()) for key, each in parts.items()}
        self.home_option = () if apart else ("--home", str(self.home.data_folder))
        self.peer = prepare_home(self.home)[0]
        self.status: NodeStatus | None = None
        self._namespace = namespace
        self._log_file = self.home.logs_folder / "node.log"
        self.process: subprocess.Popen[bytes] | None = None

    @contextmanager
    def running(self, *options: str, verb: str = "run") -> Iterator[None]:
        """Run ``gossamer run`` (or another ``verb``) with ``options`` during the block."""
        command = ["-m", "gossamer", verb, *self.home_option, *options]
        self.status = None
        with running(
            command, self._log_file, namespace=self._namespace, variables=self.variables
        ) as self.process:
            yield

    @property
    def up(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def state(self) -> str:
        """The node's phase, or ``starting`` before its first response."""
        return "starting" if self.status is None else self.status.phase

    async def refresh(self) -> None:
        """Refresh ``status``. The Unix socket works across network namespaces."""
        with contextlib.suppress(GossamerError):
            self.status = await ask(self.home.control_socket, "status", result_type=NodeStatus, timeout_s=10)

    def log_tail(self) -> str:
        """Return the last lines of the log."""
        return " / ".join(self._log_file.read_text(errors="replace").splitlines()[-5:])
