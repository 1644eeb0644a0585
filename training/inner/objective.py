"""The objective of a run: how a step's batches become the gradient that the optimizer receives."""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.loss import accumulate_gradient
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.replay import budget


class Objective(Protocol):
    reports_loss: bool

    def count(self, batches: Sequence[Batch]) -> Tensor:
        """Return the counts whose sum a step adds to the member's weight in merges."""

    def split(self, batches: Sequence[Batch]) -> list[list[Batch]]:
        """Return micro-batches that fit into memory, in the groups to pass to ``accumulate``."""

    def accumulate(self, gradient: Tensor, batches: Sequence[Batch], step: OpenStep) -> list[Tensor]:
        """Add some micro-batches of ``step`` to the flat ``gradient``, and return their summed losses."""

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        """Complete ``gradient`` after the last micro-batch, and return the summed loss."""


class MeanLoss:
    """The cross-entropy, averaged over all targets of a step. The parameters' gradients are views of the flat one."""

    reports_loss = True

    def __init__(self, model: nn.Module, runner: BatchRunner, precision: MixedPrecision) -> None:
        self._model = model
        self._runner = runner
        self._precision = precision

    def count(self, batches: Sequence[Batch]) -> Tensor:
        return torch.stack([(targets != IGNORE_INDEX).sum() for _, targets in batches])

    def split(self, batches: Sequence[Batch]) -> list[list[Batch]]:
        return self._runner.split(batches)

    def accumulate(self, gradient: Tensor, batches: Sequence[Batch], step: OpenStep) -> list[Tensor]:
        def backward(batch: Batch) -> Tensor:
            is_replayed = any(batch is each for each in step.replayed)
            return self.backward(batch, step.divisor / budget.WEIGHT if is_replayed else step.divisor)

        return self._runner.train(batches, backward)

    def backward(self, batch: Batch, divisor: Tensor) -> Tensor:
        """Accumulate the gradient of the summed loss divided by ``divisor``, and return the undivided loss."""
        loss_of = self._runner.compilation.summed_loss
        return accumulate_gradient(self._model, loss_of, batch, self._precision, divisor)

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        if len(step.batches) > 1:
            gradient.mul_(step.divisor / step.target_counts.sum().clamp(min=1))
        return sum(step.losses[len(step.replayed) :], gradient.new_zeros(()))
