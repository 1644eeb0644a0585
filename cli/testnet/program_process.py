"""A testnet's member that runs a user's program. The program starts its own node, which outlasts it."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

import psutil

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.node.daemon.monitoring.tensorboard import EventFile
from gossamer.node.home.testnet_member import TestnetMember

CONFINED = {
    "announce": "",
    "metrics_listen": "",
    "allow": "",
    "advertise": "",
    **dict.fromkeys(("lan", "upnp", "public", "relays"), "false"),
}
"""Whatever the program asks for, its node stays on this machine."""


class ProgramProcess(NodeProcess):
    def __init__(
        self, folder: Path, name: str, *, port: int, program: Sequence[str], is_founder: bool, alone: bool
    ) -> None:
        super().__init__(folder, name, port=port, part="", spec_file=Path(), alone=alone)
        self.log_file = self.home.logs_folder / "program.log"
        self.invites = folder / (name if alone else "node-1") / "invites"
        self._program = program
        self._is_founder = is_founder

    @property
    def _node(self) -> psutil.Process | None:
        holder = self.home.lock_holder()
        with contextlib.suppress(psutil.Error):
            return psutil.Process(int(holder)) if holder and holder.isdecimal() else None
        return None

    @property
    def _has_succeeded(self) -> bool:
        return self._process is not None and self._process.poll() == 0 and not self._killed

    @property
    def up(self) -> bool:
        return super().up or (self._has_succeeded and self._node is not None)

    @property
    def finished(self) -> bool:
        return self._has_succeeded and self.up and self._answered

    @property
    def state(self) -> str:
        if self._has_succeeded and self.home.remembered_run() is None:
            return "never joined"
        return "finished" if self.finished else super().state

    @property
    def is_running(self) -> bool:
        return super().up or self._node is not None

    def command(self, bootstrap: Sequence[str]) -> list[str]:
        return [*self._program]

    def environment(self) -> dict[str, str]:
        home, listen = str(self.home.data_folder), f"/ip4/127.0.0.1/tcp/{self._port}"
        settings = CONFINED | self.settings | {"listen": listen, "name": self.name}
        member = TestnetMember(home, str(self.invites), self._is_founder, os.getpid(), settings)
        return super().environment() | member.as_environment() | {"GOSSAMER_HOME": home}

    def kill(self) -> None:
        """End the program with all of its processes, and its node."""
        victims = [self._node]
        if self._process is not None and self._process.poll() is None:
            with contextlib.suppress(psutil.Error):
                victims += psutil.Process(self._process.pid).children(recursive=True)
        self._killed |= self.up
        super().kill()
        for victim in filter(None, victims):
            with contextlib.suppress(psutil.Error):
                victim.kill()

    async def stop(self) -> None:
        """Let the program hand its weights to the node before that stops."""
        self.terminate()
        await self.wait_for_exit()
        await super().stop()

    def logged(self) -> dict[str, float]:
        """Return the last of each value that the program has logged."""
        if self.status is None or not self.status.tensorboard_dir:
            return {}
        last = EventFile(Path(self.status.tensorboard_dir)).repair()
        return {tag.removeprefix("logged/"): e.value for tag, e in last.items() if tag.startswith("logged/")}
