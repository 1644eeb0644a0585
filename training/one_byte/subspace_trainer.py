"""The built-in trainer in a one-byte run with adapters. It only measures, and the node takes the steps."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.sharing import ReadingState
from gossamer.training.devices.allocator import trim_cache
from gossamer.training.inner.loss import logit_chunks, summed_loss
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.trainer import Trainer
from gossamer.training.one_byte.subspace import Subspace, adapted_layers


class DataNotReady(GossamerError):
    """The next batch is still being downloaded or tokenized. Ask again later."""


class Measured(NamedTuple):
    """What one batch says about some points of the subspace."""

    losses: list[float]
    gradient: Tensor | None
    """None if the trainer runs only forward passes."""
    tokens: int
    reading: ReadingState | None
    """The place in the data after the batch."""


class SubspaceTrainer(Trainer):
    """It has no optimizer and no checkpoint, because each call of ``measure`` brings all of the state."""

    def _prepare_updates(self, plan: MemoryPlan | None) -> None:
        self.forward_only = bool(plan and plan.forward_only)
        self.layers = adapted_layers(self.layout)
        self.a = [self._model.get_parameter(layer.a_name) for layer in self.layers]
        self.b = [self._model.get_parameter(layer.b_name) for layer in self.layers]
        self._reported: ReadingState | None = None

    @torch.no_grad()
    def use_subspace(self, subspace: Subspace) -> None:
        """Call this before ``measure``."""
        self._outputs = [each.to(self.device) for each in subspace.outputs]
        for parameter, inputs in zip(self.a, subspace.inputs, strict=True):
            parameter.copy_(inputs)
        self.differentiate(() if self.forward_only else self.b)

    def differentiate(self, wanted: Sequence[nn.Parameter]) -> None:
        """Make ``backward`` compute the gradients of exactly these matrices."""
        for parameter in (*self.a, *self.b):
            parameter.requires_grad_(False).grad = None
        sizes = [parameter.numel() for parameter in wanted]
        self._gradient = torch.zeros(sum(sizes), device=self.device)
        for parameter, part in zip(wanted, self._gradient.split(sizes) if sizes else (), strict=True):  # type: ignore[no-untyped-call]
            parameter.requires_grad_().grad = part.view_as(parameter)

    def measure(self, points: Tensor, step: int, reading: ReadingState | None) -> Measured:
        """Implements ``adapter_learner.GradientSource``."""
        if self.reader and reading and reading != self._reported:
            self.reader.resume(reading)
            self._reported = reading
        if not self.has_data():
            raise DataNotReady("the next batch is not ready")
        batch = self.open_step(step)
        losses = []
        for cores in points.to(self.device):
            self._move_to(cores)
            losses.append(self._forward(batch) if self.forward_only else self.backward(batch))
        gradient = None if self.forward_only else self._core_gradient()
        trim_cache(self.device, step + 1)
        self._reported = self.reading()
        return Measured(losses, gradient, int(batch.target_counts.sum()), self._reported)

    def open_step(self, step: int) -> OpenStep:
        """Draw the batch of ``step``."""
        self.step = step
        return self._begin_step()

    @torch.no_grad()
    def _move_to(self, cores: Tensor) -> None:
        for b, outputs, core in zip(self.b, self._outputs, cores, strict=True):
            b.copy_(outputs.T @ core)

    def _core_gradient(self) -> Tensor:
        cores = [outputs @ b.grad for outputs, b in zip(self._outputs, self.b, strict=True)]  # type: ignore[operator]
        return torch.stack(cores).cpu()

    def backward(self, step: OpenStep, begin: Callable[[float], None] = lambda scale: None) -> float:
        """Return the mean loss, and leave its gradient in the parameters.

        A pass may be repeated. Before each, ``begin`` gets the factor by which the summed loss is multiplied.
        """

        def attempt() -> Tensor:
            begin(float(self.precision.scaled(1 / step.divisor)))
            step.passes = None
            while not self._accumulate_gradient(step):
                pass  # No merge waits for the step, so it is not suspended.
            return self._finish_gradient(step) / int(step.divisor)

        while True:
            with explain_out_of_memory("training", remedy=self._remedy):
                loss = self._runner.within_memory(attempt)
            if self.precision.unscale_(self._gradient, loss, self.step):
                return loss.item()

    @torch.no_grad()
    def _forward(self, step: OpenStep) -> float:
        """Return the mean loss."""

        def summed(part: Batch) -> Tensor:
            with self.precision.autocast():
                return torch.stack([summed_loss(*each) for each in logit_chunks(self._model, part)]).sum()

        with explain_out_of_memory("training", remedy=self._remedy):
            losses = self._runner.within_memory(partial(self._runner.train, step.batches, summed))
        loss = sum(losses, torch.zeros((), device=self.device)) / int(step.divisor)
        if self.precision.dtype == "fp16" and not loss.isfinite():
            self.precision.turn_off_fp16()
            return self._forward(step)
        return loss.item()
