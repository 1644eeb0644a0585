"""Reduces a model's gradient to a few numbers for each tensor, so that passes can be compared without a copy of it.

Every value is added to one of ``WIDTH`` sums. That nearly preserves relative distances, and misses no single value.
Shape suffixes: P tensors, W sums, L layers.
"""

import re
from typing import NamedTuple, Self

import torch
from torch import Tensor, nn

WIDTH = 251
"""A prime, so that no sum follows a column. Those of a head's gradient add up to zero."""
NOISE_SLACK = 3.0
"""Sound passes may differ by this multiple of what others did. Atomic sums have no fixed order, and 8 bits magnify
that from layer to layer: in SmolLM2-135M, from nothing in the last to 15% in the first."""
DISTANCE_MAX = 0.7
"""A layer without a gradient is further than this from its right one."""


class Sketch(NamedTuple):
    sums_PW: Tensor
    """On the host."""
    layers_P: Tensor
    """The number of each tensor's layer. All weights outside the layers count as one more."""

    @classmethod
    @torch.no_grad()
    def of(cls, model: nn.Module) -> Self:
        rows: dict[tuple[int, str], Tensor] = {}
        layers: dict[str, int] = {}
        for name, each in model.named_parameters():
            if each.grad is not None:
                # Alone, the gradient of a bias may be nothing but rounding errors.
                key = layers.setdefault(_layer_of(name), len(layers)), name if each.dim() >= 2 else ""
                rows[key] = _sums(each.grad) + rows[key] if key in rows else _sums(each.grad)
        return cls(torch.stack([*rows.values()]).cpu().double(), torch.tensor([layer for layer, _ in rows]))

    def distances(self, other: Self, size_min: float) -> Tensor:
        """Return the relative difference (L,) in each layer.

        Its tensors count alike, but as at least ``size_min`` of their mean size. A far smaller gradient may be nothing
        but rounding errors, as that of the queries is where attention saturates.
        """
        sizes_P = torch.maximum(self.sums_PW.norm(dim=1), other.sums_PW.norm(dim=1))
        sizes_P = sizes_P.maximum(size_min * self._means(sizes_P)[self.layers_P]).clamp(min=1e-30)
        errors_P = ((self.sums_PW - other.sums_PW).norm(dim=1) / sizes_P).nan_to_num(nan=1.0)
        return self._means(errors_P.square()).sqrt()

    def _means(self, values_P: Tensor) -> Tensor:
        return self.layers_P.bincount(values_P) / self.layers_P.bincount()


def limits_for(floor: float, noise_L: Tensor) -> Tensor:
    """Return how far sound passes may differ in each layer, given the distances of the card's own repeats."""
    return (NOISE_SLACK * noise_L).clamp(floor, DISTANCE_MAX)


def _layer_of(name: str) -> str:
    return match[0] if (match := re.match(r"(.*?\.)??\d+\.", name)) else ""


def _sums(gradient: Tensor) -> Tensor:
    flat, rest = gradient.flatten(), gradient.numel() % WIDTH
    sums_W = flat[rest:].view(-1, WIDTH).sum(0) if len(flat) > rest else flat.new_zeros(WIDTH)
    sums_W[:rest] += flat[:rest]
    return sums_W
