"""Computes the gradient of each row of a micro-batch in one backward pass.

A linear layer's gradient is a sum over its tokens, so summing each row apart needs only its inputs and the gradient
of its outputs. That is valid if all trained weights are in such layers, and their tokens are in the order of the rows.
Any other model, such as one with trained embeddings or routed experts, takes one row per pass.

Opacus's hooks keep every input until the backward pass, which would defeat activation checkpointing and streaming.

Shape suffixes: B rows, T tokens, I inputs, O outputs, P trained values.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.data.batches.windows import Batch
from gossamer.training.inner.execution import micro_batches, rows_in
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.forward.packed_inputs import PackedInputs

VALUES_MAX = 1 << 26
"""Limit on the values of the rows' gradients in one pass: 256 MiB."""
PROBE_ROWS, PROBE_TOKENS = 3, 8
PROBE_ERROR_MAX = 0.1
"""Rounding in bf16 stays below this relative error. Tokens that count for the wrong row give errors near 1."""


def record_gradient_values(trained: int, rows: int) -> int:
    """Return the most fp32 values that ``RecordGradients`` holds for batches of ``rows`` rows."""
    return trained * (1 + min(rows, VALUES_MAX // trained))


class _MixedRows(Exception):
    """A layer's tokens cannot be assigned to rows."""


class RecordGradients:
    """Takes over the ``grad`` of the trained parameters, so that no unclipped gradient reaches the optimizer."""

    def __init__(self, model: nn.Module, layout: ParameterLayout, device: torch.device) -> None:
        self._sum_P = torch.zeros(layout.total, device=device)
        self._by_row_BP: Tensor | None = None
        self._tokens = 0
        for name, gradient in layout.views(self._sum_P).items():
            model.get_parameter(name).grad = gradient
        layers = [model.get_submodule(span.name.rpartition(".")[0]) for span in layout.spans]
        self.rows_max = 1
        """The most rows in one pass."""
        if all(type(layer) is nn.Linear and layer.bias is None for layer in layers):
            self.rows_max = max(1, VALUES_MAX // layout.total)
            for layer, span in zip(layers, layout.spans, strict=True):
                layer.register_forward_pre_hook(_cast_inputs)
                layer.register_forward_hook(partial(self._tap, slice(span.start, span.stop)))

    def of(self, batch: Batch, backward: Callable[[Batch], object]) -> Tensor:
        """Return the gradients (B, P) of the rows of ``batch``. ``backward`` differentiates their summed loss."""
        self._sum_P.zero_()
        if (rows := rows_in(batch)) == 1:
            backward(batch)
            return self._sum_P[None]
        self._tokens = batch[0].tokens.numel()
        self._by_row_BP = by_row_BP = self._sum_P.new_zeros(rows, len(self._sum_P))
        try:
            backward(batch)
        finally:
            self._by_row_BP = None
        return by_row_BP

    def probe(self, backward: Callable[[Batch], object]) -> None:
        """Take one row per pass from now on, unless the rows of a made-up batch get the same gradients as alone."""
        if self.rows_max == 1:
            return
        ids = torch.arange(PROBE_ROWS * PROBE_TOKENS).view(PROBE_ROWS, -1)
        batch = PackedInputs(ids), ids.roll(-1, 1)
        alone_BP = torch.cat([self.of(row, backward).clone() for row in micro_batches(batch, 1)])
        try:
            errors_B = (self.of(batch, backward) - alone_BP).norm(dim=1) / alone_BP.norm(dim=1)
        except _MixedRows:
            self.rows_max = 1
        else:
            self.rows_max = self.rows_max if bool((errors_B < PROBE_ERROR_MAX).all()) else 1

    def _tap(self, at: slice, _layer: nn.Module, arguments: tuple[Tensor, ...], outputs: Tensor) -> Tensor:
        if self._by_row_BP is None or not outputs.requires_grad:
            return outputs
        if outputs.shape[:-1].numel() != self._tokens:
            raise _MixedRows
        tapped: Tensor = _Tap.apply(outputs, arguments[0].detach(), self._by_row_BP[:, at])
        return tapped


def _cast_inputs(_layer: nn.Module, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Cast ahead of autocast, so that the layer and its tap save the same tensor."""
    device = arguments[0].device.type
    return (
        (arguments[0].to(torch.get_autocast_dtype(device)),)
        if torch.is_autocast_enabled(device)
        else arguments
    )


class _Tap(torch.autograd.Function):
    """Passes a linear layer's outputs on. The backward pass adds the gradient of its weights to ``slot``, by row."""

    @staticmethod
    def forward(ctx: Any, outputs: Tensor, inputs: Tensor, slot: Tensor) -> Tensor:
        ctx.save_for_backward(inputs)
        ctx.slot = slot
        return outputs.view_as(outputs)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        inputs_BTI, gradient_BTO = (
            each.reshape(len(ctx.slot), -1, each.shape[-1]).float() for each in (*ctx.saved_tensors, gradient)
        )
        ctx.slot.add_(torch.bmm(gradient_BTO.mT, inputs_BTI).flatten(1))
        return gradient, None, None
