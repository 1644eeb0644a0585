"""Starts the built-in trainer's process, and restarts it from its checkpoint if it dies while the node runs."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import structlog
import trio
from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command, module_environment
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.daemon.context import DaemonContext
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.trainer.builtin_learner import BuiltinLearner
from gossamer.node.trainer.channel import ChannelListener
from gossamer.node.trainer.link import TrainerGone, TrainerLink
from gossamer.node.trainer.protocol import (
    Built,
    Command,
    Crash,
    Doing,
    Event,
    Log,
    Progress,
    Restore,
    Skip,
)
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.run_spec import run_id

T = TypeVar("T")

MODULE = "gossamer.node.trainer.main"
CONNECT_S = 300.0
"""The first import of torch can take minutes on a network file system."""
RESTARTS_MAX, HEALTHY_S = 3, 600.0
"""The node stops after this many restarts in a row, unless the trainer has run for ``HEALTHY_S`` in between."""

log = structlog.get_logger()


class TrainerProcess:
    """One incarnation of the trainer. The process exits by itself when the connection ends."""

    link: TrainerLink

    def __init__(self, adapt_commands: Callable[[str], str] = str) -> None:
        self._adapt_commands = adapt_commands
        self._token = trio.lowlevel.current_trio_token()
        self._ended = trio.Event()
        self._crash: GossamerError | None = None
        self._process = subprocess.Popen(  # noqa: S603
            module_command(MODULE), stdin=subprocess.PIPE, env=module_environment()
        )

    async def connect(self) -> None:
        assert self._process.stdin is not None
        with contextlib.closing(ChannelListener()) as listener, trio.move_on_after(CONNECT_S):
            with contextlib.suppress(OSError), self._process.stdin as pipe:
                pipe.write(f"{listener.port} {listener.token.hex()}\n".encode())
            while self._process.poll() is None:
                if channel := await trio.to_thread.run_sync(listener.accept, 0.1):
                    self.link = TrainerLink(channel, self._on_event)
                    return
        raise await self._cause_of_death()

    async def ask(self, command: Command, kind: type[T], payload: Sequence[Data] = ()) -> T:
        """Return the result of ``command``, which may take minutes. Raises GossamerError."""
        try:
            return await in_thread(lambda: self.link.send(command, payload).result(kind))
        except TrainerGone:
            raise await self._cause_of_death() from None

    async def wait_ended(self) -> GossamerError:
        await self._ended.wait()
        return await self._cause_of_death()

    def kill(self) -> None:
        self._process.kill()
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
            f"the trainer crashed ({signal.strsignal(-code) if code < 0 else f'exit code {code}'})",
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
            case Crash(failure=failure):
                self._crash = failure.as_error()
            case None:
                with contextlib.suppress(trio.RunFinishedError):
                    self._token.run_sync_soon(self._ended.set)


class TrainerSupervisor:
    """``load`` makes a new process build the model. ``initial_weights`` returns the weights that the run starts from,
    or None if they are the ones that the trainer builds.
    """

    learner: BuiltinLearner

    def __init__(
        self,
        context: DaemonContext,
        *,
        load: Callable[[TrainerProcess], Awaitable[Built]],
        initial_weights: Callable[[ParameterLayout], Awaitable[Tensor | None]],
    ) -> None:
        self._context = context
        self._load = load
        self._initial_weights = initial_weights
        self._process = TrainerProcess(context.home.adapt_commands)

    async def start(self) -> BuiltinLearner:
        """Return the learner of a trainer that has the run's initial weights. Raises GossamerError."""
        context = self._context
        await self._process.connect()
        built, folder = await self._load(self._process), context.home.run_folder(run_id(context.spec))
        self.learner = BuiltinLearner(context.spec, built, peer=context.identity.peer, folder=folder)
        await trio.to_thread.run_sync(self.learner.attach, self._process.link)
        await self._begin_afresh()
        return self.learner

    async def _begin_afresh(self) -> None:
        if (weights := await self._initial_weights(self.learner.layout)) is None:
            await trio.to_thread.run_sync(self.learner.keep_trainers_weights)
        else:
            await trio.to_thread.run_sync(self.learner.write, weights)

    def close(self) -> None:
        if hasattr(self, "learner"):
            self.learner.give_up(GossamerError("the node is stopping"))
        self._process.kill()

    async def run(self, mode: WeightsMode) -> None:
        """Restart the trainer whenever it dies. Raises its error if that does not help."""
        restarts, started_s = 0, trio.current_time()
        failure: GossamerError | None = await self._process.wait_ended()
        try:
            while failure is not None:
                restarts = 1 if trio.current_time() - started_s > HEALTHY_S else restarts + 1
                if restarts > RESTARTS_MAX:
                    self.learner.give_up(failure)
                    raise failure
                mode.trainer_problem = f"{failure.what}; restarting the trainer from its checkpoint"
                log.warning("problem", text=mode.trainer_problem, why=failure.why, fix=failure.fix)
                started_s = trio.current_time()
                try:
                    await self._restart(mode)
                except GossamerError as error:
                    failure = error
                else:
                    mode.trainer_problem = ""
                    log.info("the trainer was restarted", step=self.learner.step)
                    failure = await self._process.wait_ended()
        finally:
            self.learner.give_up(failure or GossamerError("the node is stopping"))

    async def _restart(self, mode: WeightsMode) -> None:
        """Restore the optimizer from the checkpoint, and the weights from the last merge if that is newer."""
        self._process.kill()
        process = self._process = TrainerProcess(self._context.home.adapt_commands)
        await process.connect()
        await self._load(process)
        based_on = await self._restore_checkpoint()
        # The node's counters are in heartbeats and merge weights, so they never go back.
        await process.ask(Skip(self.learner.step, self.learner.tokens), Progress)
        await trio.to_thread.run_sync(self.learner.attach, process.link)
        host = mode.merge_host
        if self.learner.has_weights:
            return  # A merge has arrived in the meantime.
        if host.state is not None and based_on != host.based_on:
            await host.discard_progress()
        elif based_on is None:
            await self._begin_afresh()
        else:
            await trio.to_thread.run_sync(self.learner.keep_trainers_weights)

    async def _restore_checkpoint(self) -> bytes | None:
        """Load the newest usable checkpoint, and return the merge that it is based on."""
        checkpoints = Checkpoints(self._context.disk)
        checkpoint = await checkpoints.load()
        while checkpoint is not None:
            with contextlib.suppress(CheckpointError):
                await self._process.ask(Restore(), Progress, [checkpoint.state])
                return checkpoint.based_on or b""
            checkpoint = await checkpoints.load(below=checkpoint.serial)
        return None
