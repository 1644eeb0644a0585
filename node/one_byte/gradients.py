"""Obtains the gradients or losses of a one-byte run from the trainer's process."""

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.link import Link
from gossamer.node.trainer.protocol import Measure, MeasuredBatch, UseSubspace
from gossamer.training.codecs.codec import memory_of
from gossamer.training.data.sharing import ReadingState
from gossamer.training.one_byte.subspace_trainer import Measured


class TrainerGradients:
    """Implements ``GradientSource``. Without a trainer, ``measure`` raises TrainerGone or TrainerPaused."""

    def __init__(self, trainer: BuiltinHandle, subspace: Data) -> None:
        self.trainer = trainer
        self._subspace = subspace
        self._prepared: Link | None = None
        """The link to the trainer that has received the subspace."""

    @property
    def forward_only(self) -> bool:
        return self.trainer.forward_only

    def measure(self, points: Tensor, step: int, reading: ReadingState | None) -> Measured:
        link = self.trainer.link()
        if link is not self._prepared:
            link.send(UseSubspace(), [self._subspace]).wait()
            self._prepared = link
        command = Measure(list(points.shape), step, reading, self.trainer.division())
        batch = link.send(command, [memory_of(points.flatten())]).result(MeasuredBatch)
        self.trainer.note_reading(batch.reading, batch.left_out)
        gradient = None
        if batch.gradient:
            gradient = torch.frombuffer(bytearray(batch.gradient), dtype=torch.float32).view(points.shape[1:])
        return Measured(batch.losses, gradient, batch.tokens, batch.reading)
