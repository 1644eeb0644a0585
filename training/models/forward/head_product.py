"""The matrix product of an output head, whose backward pass sums over the whole vocabulary.

On M1 and M2 GPUs, a product that sums over 32,767 or more values can read memory beyond its operands (PyTorch issue
177116). The loss stays correct while every gradient is wrong, so Apple GPUs compute that sum in parts.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.adapters.token_deltas import add_to_logits

PART_WORDS = 16_384
AFFECTED_DEVICES = ("mps",)


def needs_parts(weight: Tensor) -> bool:
    return weight.device.type in AFFECTED_DEVICES and len(weight) > PART_WORDS


def head_product(hidden: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute ``F.linear``."""
    if not needs_parts(weight):
        return F.linear(hidden, weight, bias)
    values: Tensor = _ProductInParts.apply(hidden, weight)
    return values if bias is None else values + bias.to(values.dtype)


def use_head_product(head: nn.Module) -> None:
    """Make a model's own head, which may have adapters, use ``head_product`` where that matters."""
    for layer in head.modules():
        if isinstance(layer, nn.Linear) and layer.weight.is_floating_point() and needs_parts(layer.weight):
            layer.forward = partial(_forward, layer)  # type: ignore[method-assign]


def _forward(layer: Any, hidden: Tensor) -> Tensor:
    values, deltas = head_product(hidden, layer.weight, layer.bias), getattr(layer, "token_deltas", None)
    return values if deltas is None else add_to_logits(values, hidden, deltas.index, deltas.weight)


class _ProductInParts(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, hidden: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(hidden, weight)
        return F.linear(hidden, weight).detach()  # A view could not be changed in place.

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None]:
        hidden, weight = context.saved_tensors
        gradient_NV, hidden_ND = gradient.flatten(0, -2), hidden.flatten(0, -2)
        total_ND = torch.zeros_like(hidden_ND, dtype=torch.float32)
        for part, rows in zip(torch.split(gradient_NV, PART_WORDS, 1), weight.split(PART_WORDS), strict=True):
            total_ND += part.contiguous() @ rows.to(part.dtype)
        of_weight = gradient_NV.T @ hidden_ND.to(gradient.dtype) if context.needs_input_grad[1] else None
        return total_ND.view_as(hidden), of_weight
