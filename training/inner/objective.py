"""The objective of a run: how a step's batches become the gradient that the optimizer receives."""

from __future__ import annotations

from typing import Protocol

from torch import Tensor, nn

from gossamer.training.data.batches.windows import Batch
from gossamer.training.inner.compilation import Compilation
from gossamer.training.inner.loss import accumulate_gradient
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.precision import MixedPrecision


class Objective(Protocol):
    def backward(self, batch: Batch, divisor: Tensor) -> Tensor:
        """Add a micro-batch to the gradient, and return its summed loss. This calls the model exactly once."""

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        """Complete the flat ``gradient`` after the last micro-batch, and return the summed loss to report."""


class MeanLoss:
    """The cross-entropy, averaged over all targets of a step."""

    def __init__(self, model: nn.Module, precision: MixedPrecision, compilation: Compilation) -> None:
        self._model = model
        self._precision = precision
        self._compilation = compilation

    def backward(self, batch: Batch, divisor: Tensor) -> Tensor:
        loss_of = self._compilation.summed_loss
        return accumulate_gradient(self._model, loss_of, batch, self._precision, divisor)

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        if len(step.batches) > 1:
            gradient.mul_(step.divisor / step.target_counts.sum().clamp(min=1))
        return sum(step.losses, gradient.new_zeros(()))
