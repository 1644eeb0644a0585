"""Starts the built-in trainer's processes, and explains why one has ended."""

import contextlib
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command, module_environment
from gossamer.common.system.processes import SHIELDED, describe_exit_code
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.trainer.channel import ChannelListener
from gossamer.node.trainer.link import TrainerGone, TrainerLink
from gossamer.node.trainer.protocol import (
    Command,
    Crash,
    Doing,
    Event,
    Log,
)

MODULE = "gossamer.node.trainer.main"
CONNECT_S = 300.0
"""The first import of torch can take minutes on a network file system."""

log = structlog.get_logger()


class TrainerProcess:
    """One incarnation of the trainer. It may outlive an event loop, and exits by itself when the connection ends."""

    link: TrainerLink

    def __init__(
        self, adapt_commands: Callable[[str], str] = str, started: subprocess.Popen[bytes] | None = None
    ) -> None:
        """``started`` is a process that already runs ``MODULE``."""
        self._adapt_commands = adapt_commands
        self._ended = threading.Event()
        self._crash: GossamerError | None = None
        self._process = started or subprocess.Popen(  # noqa: S603
            module_command(MODULE), stdin=subprocess.PIPE, env=module_environment(), **SHIELDED
        )

    async def _connect(self) -> None:
        assert self._process.stdin is not None
        with contextlib.closing(ChannelListener()) as listener, trio.move_on_after(CONNECT_S):
            with contextlib.suppress(OSError), self._process.stdin as pipe:
                pipe.write(f"{listener.port} {listener.token.hex()}\n".encode())
            while self._process.poll() is None:
                if channel := await trio.to_thread.run_sync(listener.accept, 0.1):
                    self.link = TrainerLink(channel, self._on_event)
                    return
        raise await self._cause_of_death()

    async def ask[T](self, command: Command, kind: type[T], payload: Sequence[Data] = ()) -> T:
        """Return the result of ``command``, which may take minutes. Raises GossamerError."""
        if not hasattr(self, "link"):
            await self._connect()
        try:
            return await in_thread(lambda: self.link.send(command, payload).result(kind))
        except TrainerGone:
            raise await self._cause_of_death() from None

    async def wait_ended(self) -> GossamerError:
        await in_thread(self._ended.wait)
        return await self._cause_of_death()

    def kill(self) -> None:
        self._process.kill()
        if self._process.stdin is not None:
            self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(2.0)

    async def _cause_of_death(self) -> GossamerError:
        with contextlib.suppress(subprocess.TimeoutExpired):
            await trio.to_thread.run_sync(self._process.wait, 2.0)
        code = self._process.poll()
        self.kill()
        if self._crash is not None:
            return self._crash
        if code is None:
            return GossamerError("the trainer stopped answering", fix="test the device: gossamer doctor")
        if code == -getattr(signal, "SIGKILL", 9):
            return GossamerError(
                "the trainer was killed",
                why="the operating system does that when it runs out of memory",
                fix=["close other programs", "or lower memory_bytes_max in config.toml"],
            )
        return GossamerError(
            f"the trainer crashed ({describe_exit_code(code)})",
            why="the device, its driver or the installation may be faulty",
            fix="test them: gossamer doctor",
        )

    def _on_event(self, event: Event | None) -> None:
        match event:
            case Log(level=level, event=text, fields=fields):
                if "fix" in fields:
                    fields["fix"] = self._adapt_commands(fields["fix"])
                getattr(log, level)(text, **fields)
            case Doing(text=text) if ACTIVITY.follows_log:
                ACTIVITY.set(text)
            case Doing(text=text):
                ACTIVITY.of_trainer = text
            case Crash(failure=failure):
                self._crash = failure.as_error()
            case None:
                self._ended.set()
