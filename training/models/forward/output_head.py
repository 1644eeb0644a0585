"""Separates a language model's output head from the rest, so that logits can be computed for a few tokens at a time.

Some models scale their logits (Cohere, Granite, Falcon-H1) or soft-cap them (Gemma 2 and 4), each under a different
config key. Instead of listing these keys, a probe replaces the head's output with known values and checks what the
model returns.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

_TINY, _HUGE = 2.0**-12, 2.0**30
"""A soft cap leaves the first value unchanged and turns the second into the cap itself."""
_RAMP_MAX = 100.0
_TOLERANCE = 1e-4


@dataclass(frozen=True, slots=True)
class OutputHead:
    """Computes ``cap * tanh(scale * layer(hidden) / cap)``, or ``scale * layer(hidden)`` without a cap."""

    layer: nn.Linear
    scale: float = 1.0
    cap: float | None = None

    @property
    def is_linear(self) -> bool:
        return self.scale == 1.0 and self.cap is None

    def logits(self, hidden: Tensor) -> Tensor:
        """A linear head leaves them in the dtype of the product, so that a compiled loss can fuse their conversion."""
        values = self.layer.forward(hidden)
        return values if self.is_linear else self.transform(values.float())

    def transform(self, values: Tensor) -> Tensor:
        if self.cap is not None:
            return (values * (self.scale / self.cap)).tanh() * self.cap
        return values if self.is_linear else values * self.scale


@torch.no_grad()
def probe_output_head(model: Any, run: Callable[[], Tensor]) -> OutputHead | None:
    """Return the head of ``model``, or None if it has another form. ``run`` returns the logits of one token."""
    layer = model.get_output_embeddings()
    if type(layer) is not nn.Linear and not hasattr(layer, "token_deltas"):
        return None
    values = torch.linspace(-_RAMP_MAX, _RAMP_MAX, layer.out_features)
    values[:2] = torch.tensor([_TINY, _HUGE])
    with layer.register_forward_hook(lambda _layer, _args, out: values.to(out.device, copy=True)[None]):
        results = run().float().cpu().flatten()
    scale, largest = results[0].item() / _TINY, results[1].item()
    if results.shape != values.shape or not (scale > 0 and largest > 0):
        return None
    cap = None if math.isclose(largest, scale * _HUGE, rel_tol=_TOLERANCE) else largest
    head = OutputHead(layer, scale, cap)
    return head if torch.allclose(head.transform(values), results, rtol=_TOLERANCE) else None
