"""A simulated trainer process, which the node drives through the production handle and commands."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.channel import encode
from gossamer.node.trainer.commands import LearnerCommands
from gossamer.node.trainer.link import Call
from gossamer.node.trainer.protocol import Command, Progress, Read, Reply
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.inner.learner import Learner, SliceReport


class SimLink:
    """Implements ``node.trainer.link.Link`` by serving each command at once."""

    def __init__(self, learner: Learner) -> None:
        self.is_closed = False
        self._learner = learner
        self._buffer = torch.zeros(learner.layout.total)
        self._commands = LearnerCommands(
            learner, lambda: self._buffer, lambda: Progress(learner.step, learner.idle_steps)
        )

    def share_buffer(self, count: int, folder: Path) -> Tensor:
        return self._buffer

    def send(self, command: Command, payload: Sequence[Data] = ()) -> Call:
        call = Call(0, Future())
        call.future.set_result(self._serve(command, b"".join(payload)))
        return call

    def withdraw(self, call: Call) -> bool:
        return False

    def _serve(self, command: Command, payload: bytes = b"") -> tuple[Reply, memoryview]:
        if isinstance(command, Read):
            self._buffer.copy_(self._learner.peek(slice(None)))
        result = self._commands.execute(command, payload)
        if isinstance(result, memoryview):
            return Reply(0, self._learner.tokens), memoryview(bytearray(result))
        return Reply(0, self._learner.tokens, msgspec.Raw(encode(result))), memoryview(b"")


class SimTrainer(BuiltinHandle):
    """Takes the steps of ``learner`` on the training worker, in virtual time."""

    def __init__(self, learner: Learner, compute: Compute, costs: Costs) -> None:
        super().__init__(learner.spec, learner.layout, compute, Path())
        self.learner, self.reader, self.costs = learner, learner.reader, costs
        self.step, self.idle_steps, self.tokens = learner.step, learner.idle_steps, learner.tokens
        self.attach(SimLink(learner), keeps_its_weights=True)

    async def advance(self, steps: int, steps_max: int) -> SliceReport:
        return await self._compute.run(
            partial(self._take_slice, steps), worker="train", cost_s=steps * self.costs.step_s
        )

    def _take_slice(self, steps: int) -> SliceReport:
        learner = self.learner
        learner.stage, learner.swarm_gain = self.stage, self.swarm_gain
        report = learner.run_slice(steps)
        self.step, self.idle_steps, self.tokens = learner.step, learner.idle_steps, learner.tokens
        return report


def trainer_of(node: WeightsNode) -> SimTrainer:
    assert isinstance(node.mode.trainer, SimTrainer)
    return node.mode.trainer
