"""The objective of a run: how a step's batches become the gradient that the optimizer receives."""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch, uploaded
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.execution import is_replayed
from gossamer.training.inner.loss import accumulate_gradient
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.precision import MixedPrecision


class Objective(Protocol):
    reports_loss: bool

    def count(self, batches: Sequence[Batch]) -> Tensor:
        """Return the counts whose sum a step adds to the member's weight in merges."""

    def split(self, batches: Sequence[Batch]) -> list[list[Batch]]:
        """Return micro-batches that fit into memory, in the groups to pass to ``accumulate``."""

    def accumulate(self, gradient: Tensor, batches: Sequence[Batch], step: OpenStep) -> list[Tensor]:
        """Add some micro-batches of ``step`` to the flat ``gradient``, and return the losses that count."""

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        """Complete ``gradient`` after the last micro-batch, and return the summed loss."""


class MeanLoss:
    """The cross-entropy, averaged over all targets of a step. The parameters' gradients are views of the flat one."""

    reports_loss = True

    def __init__(
        self, model: nn.Module, runner: BatchRunner, precision: MixedPrecision, replay_weight: float
    ) -> None:
        self._replay_weight = replay_weight
        self._model = model
        self._runner = runner
        self._precision = precision

    def count(self, batches: Sequence[Batch]) -> Tensor:
        return torch.stack([(targets != IGNORE_INDEX).sum() for _, targets in batches])

    def split(self, batches: Sequence[Batch]) -> list[list[Batch]]:
        return self._runner.split(batches)

    def accumulate(self, gradient: Tensor, batches: Sequence[Batch], step: OpenStep) -> list[Tensor]:
        def backward(batch: Batch) -> Tensor:
            return self.backward(batch, step.divisor / (self._replay_weight if is_replayed(batch) else 1))

        losses = self._runner.train(batches, backward)
        return [loss for loss, batch in zip(losses, batches, strict=True) if not is_replayed(batch)]

    def backward(self, batch: Batch, divisor: Tensor) -> Tensor:
        """Accumulate the gradient of the summed loss divided by ``divisor``, and return the undivided loss."""
        scaled = uploaded(divisor / self._precision.scaled(torch.ones(())), batch[1].device)
        # Leaving fp16 replaces weights, so the dtype also selects the graph.
        return self._runner.graphs.run(self._pass, batch, scaled, self._precision.dtype)

    def _pass(self, batch: Batch, divisor: Tensor, _dtype: str | None) -> Tensor:
        loss_of = self._runner.compilation.summed_loss
        return accumulate_gradient(self._model, loss_of, batch, self._precision, divisor)

    def finish(self, gradient: Tensor, step: OpenStep) -> Tensor:
        if len(step.batches) > 1:
            gradient.mul_(float(step.divisor / step.target_counts.sum().clamp(min=1)))
        return sum(step.losses, gradient.new_zeros(()))
