"""A simulated trainer process, which the node drives through the production handle and commands."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path

import msgspec
import torch
import trio
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.channel import encode
from gossamer.node.trainer.commands import LearnerCommands
from gossamer.node.trainer.link import Call, TrainerGone
from gossamer.node.trainer.protocol import Add, Command, Progress, Read, Reply, Restore, Skip, Write
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.inner.learner import NO_STEPS, Learner, SliceReport
from gossamer.training.inner.trainer import Trainer
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.spec.step_plan import StepPlan


class _LaterReply(Future[tuple[Reply, memoryview]]):
    """Waiting cannot take virtual time, so it has the command served at once."""

    def __init__(self, serve: Callable[[], None]) -> None:
        super().__init__()
        self._serve = serve

    def result(self, timeout: float | None = None) -> tuple[Reply, memoryview]:
        if not self.done():
            self._serve()
        return super().result(0)


class SimLink:
    """Implements ``node.trainer.link.Link``. Unless the trainer ``is_paused``, a change waits for ``end_step``."""

    def __init__(self, learner: Learner, is_paused: Callable[[], bool]) -> None:
        self.is_closed = False
        self.ended = trio.Event()
        self._is_paused = is_paused
        self._queued: tuple[Call, Add | Write] | None = None
        self._learner = learner
        self._buffer = torch.zeros(learner.layout.total)
        self._commands = LearnerCommands(
            learner, lambda: self._buffer, lambda: Progress(learner.step, learner.idle_steps)
        )

    def share_buffer(self, count: int, folder: Path) -> Tensor:
        return self._buffer

    def send(self, command: Command, payload: Sequence[Data] = ()) -> Call:
        self.end_step()
        call = Call(0, _LaterReply(self.end_step))
        if self.is_closed:
            call.future.set_exception(TrainerGone())
        elif isinstance(command, Add | Write) and not self._is_paused():
            self._queued = call, command
        else:
            call.future.set_result(self._serve(command, b"".join(payload)))
        return call

    def withdraw(self, call: Call) -> bool:
        if call.future.done():
            call.wait()
            return False
        self._queued = None
        return True

    def end_step(self) -> None:
        if self._queued is not None:
            (call, command), self._queued = self._queued, None
            call.future.set_result(self._serve(command))

    def close(self) -> None:
        if self._queued is not None:
            self._queued[0].future.set_exception(TrainerGone())
        self.is_closed, self._queued = True, None
        self.ended.set()

    @property
    def is_about_to_overwrite(self) -> bool:
        return self._queued is not None and isinstance(self._queued[1], Write)

    def weights_once_served(self) -> Tensor:
        if self._queued is None:
            return self._learner.read()
        _, command = self._queued
        if isinstance(command, Write):
            return self._buffer.clone()
        weights = self._learner.read()
        weights[command.span] += self._buffer[command.span]
        return weights

    def _serve(self, command: Command, payload: bytes = b"") -> tuple[Reply, memoryview]:
        if isinstance(command, Read):
            self._buffer[command.span] = self._learner.peek(command.span)
        result = self._commands.execute(command, payload)
        if isinstance(result, memoryview):
            return Reply(0, self._learner.tokens), memoryview(bytearray(result))
        return Reply(0, self._learner.tokens, msgspec.Raw(encode(result))), memoryview(b"")


class SimTrainer(BuiltinHandle):
    """Takes the steps of ``learner`` on the training worker, in virtual time.

    A trainer that ``runs_ahead`` counts as stepping until its limit, so the node prepares merges and posts differences,
    which take effect after the next slice. Any other counts as paused after every slice.
    """

    def __init__(
        self,
        learner: Learner,
        compute: Compute,
        costs: Costs,
        *,
        runs_ahead: bool = False,
        paused: bool = False,
    ) -> None:
        super().__init__(learner.spec, learner.layout, compute, Path())
        self.learner, self.reader, self.costs = learner, learner.reader, costs
        self.step, self.idle_steps, self.tokens = learner.step, learner.idle_steps, learner.tokens
        self.privacy = _privacy_of(learner)
        self.runs_ahead = runs_ahead
        self._is_suspended = False
        self.process = SimLink(learner, lambda: self.is_paused)
        if paused:
            self.is_released, self.reader = True, None
            self.process.close()
        else:
            self.attach(self.process, keeps_its_weights=True)

    def _hold_checkpoint(self, data: Data) -> None:
        """Let the learner parse its own format."""
        learner = self.learner
        learner.load(data)
        self.write(learner.read())
        self.step, self.idle_steps, self.tokens = learner.step, learner.idle_steps, learner.tokens

    async def advance(self, steps: int, steps_max: int) -> SliceReport:
        await self._wait_for_trainer()
        if self.runs_ahead:
            self._limit = self.step + steps_max
        process = self.process
        self._is_suspended = False
        batches = StepPlan.of(self.spec.train).batches
        cost_s = steps * self.costs.step_s / batches
        for _ in range(batches - 1):  # Like a real trainer, it serves commands between the batches of a step.
            await self._compute.run(process.end_step, worker="train", cost_s=cost_s)
            if self._is_suspended:
                return NO_STEPS
        return await self._compute.run(
            partial(self._take_slice, process, steps), worker="train", cost_s=cost_s
        )

    def _take_slice(self, process: SimLink, steps: int) -> SliceReport:
        if process.is_closed:
            return NO_STEPS
        learner = self.learner
        learner.stage, learner.swarm_gain = self.stage, self.swarm_gain
        learner.rate_factor = self.rate_factor
        report = learner.run_slice(steps)
        self.step, self.idle_steps, self.tokens = learner.step, learner.idle_steps, learner.tokens
        self.privacy = _privacy_of(learner)
        process.end_step()
        return report

    async def pause(self) -> None:
        """A step of several batches stops after the running one."""
        self._limit = 0
        self._is_suspended = True
        self.process.end_step()

    async def wait_up_to_date(self, timeout_s: float) -> None:
        """Return at once, because simulated processes do not compete for the CPU."""

    def kill(self) -> None:
        self.process.close()

    def observe(self) -> Tensor | None:
        """Return the live weights without affecting the node or the trainer, or None if they are lost."""
        if not self.has_weights:
            return None
        return self._buffer.values.clone() if self._link is None else self.process.weights_once_served()


class SimLauncher:
    """Implements ``node.trainer.launcher.Launcher``. ``initial`` is the checkpoint of an untrained learner."""

    def __init__(self, trainer: SimTrainer, initial: bytes) -> None:
        self._trainer = trainer
        self._initial = initial
        self.restart_s = 0.0
        self.scope = trio.CancelScope()
        """Ends the supervision."""

    def kill(self, restart_s: float) -> None:
        self.restart_s = restart_s
        self._trainer.kill()

    def close(self) -> None:
        self._trainer.process.close()

    async def wait_ended(self) -> GossamerError:
        await self._trainer.process.ended.wait()
        return TrainerGone()

    async def relaunch(self) -> SimLink:
        await trio.sleep(self.restart_s)
        trainer = self._trainer
        trainer.learner.load(self._initial)
        vars(trainer.learner)["spec"] = trainer.spec  # A real trainer is built anew for the plan.
        trainer.reader = trainer.learner.reader
        trainer.process = SimLink(trainer.learner, lambda: trainer.is_paused)
        return trainer.process

    async def move(self, command: Restore | Skip, payload: Sequence[Data] = ()) -> None:
        self._trainer.process.send(command, payload).wait()

    async def initial_weights(self) -> Tensor:
        return self._trainer.learner.read()

    async def begin_afresh(self) -> None:
        await self._trainer.between_steps(self._trainer.keep_trainers_weights)


def _privacy_of(learner: Learner) -> PrivacySpent | None:
    return learner.privacy if isinstance(learner, Trainer) else None


def trainer_of(node: WeightsNode) -> SimTrainer:
    assert isinstance(node.mode.trainer, SimTrainer)
    return node.mode.trainer
