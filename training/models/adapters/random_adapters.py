"""Random adapters for self-tests, large enough that a pass which omits them gives clearly different results."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from gossamer.training.devices.agreement import sample
from gossamer.training.models.adapters.lora import ADAPTER

SHARE = 0.4
"""The size of an adapter's outputs, relative to those of its frozen layer."""
PROBE_ROWS = 4


def random_adapters(model: Any) -> Iterator[tuple[str, Tensor]]:
    """Yield the name of each adapter's second matrix, and values for it on its device."""
    noises: dict[torch.Size, Tensor] = {}
    for path, layer in model.named_modules():
        if hasattr(layer, "lora_B"):
            b_OR = layer.lora_B[ADAPTER].weight
            if b_OR.shape not in noises:
                noises[b_OR.shape] = sample(*b_OR.shape, seed=len(noises)).to(b_OR.device)
            yield f"{path}.lora_B.{ADAPTER}.weight", noises[b_OR.shape] * _size_for(layer)


@torch.no_grad()
def _size_for(layer: Any) -> Tensor:
    a_RI, frozen = layer.lora_A[ADAPTER].weight, layer.base_layer
    dtype = frozen.weight.dtype if frozen.weight.is_floating_point() else torch.bfloat16
    inputs_NI = sample(PROBE_ROWS, a_RI.shape[1], seed=0).to(a_RI.device, dtype)
    outputs_NO = (frozen(inputs_NI) - frozen(-inputs_NI)).float() / 2  # Without the bias.
    size: Tensor = SHARE * outputs_NO.square().mean().sqrt() / (layer.scaling[ADAPTER] * a_RI.norm())
    return size
