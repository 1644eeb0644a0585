"""Runs a model with adapters on batches, as its memory plan says: in micro-batches, streamed, or in 16 bits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor, nn

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.training.data.batches.windows import IGNORE_INDEX, Batch
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.loss import accumulate_gradient, logit_chunks, summed_loss
from gossamer.training.inner.memory_plan import MemoryPlan, out_of_memory_remedy
from gossamer.training.inner.precision import MixedPrecision
from gossamer.training.inner.tasks import Task
from gossamer.training.layout import ParameterLayout
from gossamer.training.one_byte.subspace import adapted_layers

T = TypeVar("T")


class AdapterModel:
    def __init__(self, task: Task, plan: MemoryPlan | None, *, batch: int) -> None:
        """``task`` has LoRA adapters, and batches of ``batch`` sequences. Raises StreamingError or DeviceError."""
        self.task = task
        self.layout = ParameterLayout.of(task.model, 1)
        self.layers = adapted_layers(self.layout)
        parameters = dict(task.model.named_parameters())
        self.a = [parameters[layer.a_name] for layer in self.layers]
        self.b = [parameters[layer.b_name] for layer in self.layers]
        self.device = self.a[0].device
        self.precision = MixedPrecision(task.model, self.device, plan.autocast if plan else None)
        self.runner = BatchRunner(task.model, self.precision, plan, batch=batch, accumulate=1)
        self.runner.check_device(task.batch_tokens)
        self._remedy = out_of_memory_remedy(self.device.type, plan)
        self._gradient = torch.zeros(0)
        self._passes = 0

    def differentiate(self, wanted: Sequence[nn.Parameter]) -> None:
        """Make ``backward`` compute the gradients of exactly these matrices."""
        for parameter in (*self.a, *self.b):
            parameter.requires_grad_(False).grad = None
        sizes = [parameter.numel() for parameter in wanted]
        self._gradient = torch.zeros(sum(sizes), device=self.device)
        for parameter, part in zip(wanted, self._gradient.split(sizes) if sizes else (), strict=True):  # type: ignore[no-untyped-call]
            parameter.requires_grad_().grad = part.view_as(parameter)

    def backward(self, batch: Batch, begin: Callable[[float], None] = lambda scale: None) -> float:
        """Return the mean loss, and leave its gradient in the parameters.

        A pass may be repeated. Before each, ``begin`` gets the factor by which the summed loss is multiplied.
        """
        divisor = _targets_in(batch)
        work = partial(accumulate_gradient, self.task.model, summed_loss)

        def attempt() -> Tensor:
            self._gradient.zero_()
            begin(float(self.precision.scaled(1 / divisor)))
            losses = self.runner.train([batch], lambda part: work(part, self.precision, divisor))
            return sum(losses, torch.zeros((), device=self.device)) / divisor

        while True:
            with explain_out_of_memory("training", remedy=self._remedy):
                loss = self.runner.within_memory(attempt)
            if self.precision.unscale_(self._gradient, loss, self._passes):
                self._passes += 1
                return loss.item()

    def evaluating(self, evaluate: Callable[..., T], *arguments: object) -> T:
        """Call ``evaluate``, which uses ``runner``, with less memory for as long as it runs out."""
        remedy = "set measure = [] in config.toml; then resume from the last checkpoint: gossamer run"
        with explain_out_of_memory("measuring the held-out loss", remedy=remedy):
            return self.runner.within_memory(partial(evaluate, *arguments), is_evaluation=True)

    @torch.no_grad()
    def forward(self, batch: Batch) -> float:
        """Return the mean loss."""

        def summed(part: Batch) -> Tensor:
            with self.precision.autocast():
                return torch.stack(
                    [summed_loss(*each) for each in logit_chunks(self.task.model, {}, part)]
                ).sum()

        with explain_out_of_memory("training", remedy=self._remedy):
            losses = self.runner.within_memory(partial(self.runner.train, [batch], summed))
        loss = sum(losses, torch.zeros((), device=self.device)) / _targets_in(batch)
        if self.precision.dtype == "fp16" and not loss.isfinite():
            self.precision.turn_off_fp16()
            return self.forward(batch)
        return loss.item()


def _targets_in(batch: Batch) -> Tensor:
    return (batch[1] != IGNORE_INDEX).sum().clamp(min=1)
