"""Casts the adapters and the head's trained rows to 16 bits once for many passes, not in each.

Layers use the copies while they have them as ``half_weights``. Their gradients go straight to those in fp32.
"""

import contextlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from gossamer.training.models.adapters.lora import ADAPTER
from gossamer.training.models.forward.fused_layers import is_adapted


class HalfAdapters:
    def __init__(self, model: Any) -> None:
        self._owners: dict[Any, list[tuple[Tensor, float]]] = {
            each: [(each.lora_A[ADAPTER].weight, 1.0), (each.lora_B[ADAPTER].weight, each.scaling[ADAPTER])]
            for each in filter(is_adapted, model.modules())
        }
        if (deltas := getattr(model.get_output_embeddings(), "token_deltas", None)) is not None:
            self._owners[deltas] = [(deltas.weight, 1.0)]
        self._weights = [each for own in self._owners.values() for each in own]
        self._copies: list[Tensor] = []

    @contextlib.contextmanager
    def in_use(self, dtype: torch.dtype | None) -> Iterator[None]:
        """The weights must not change in the block. The copies move only after ``release``, or with ``dtype``."""
        if dtype is None:
            self.release()
            yield
            return
        self._cast(dtype)
        copies = iter(self._copies)
        for owner, own in self._owners.items():
            owner.half_weights = tuple(islice(copies, len(own)))
        try:
            yield
        finally:
            for owner in self._owners:
                owner.half_weights = None

    def release(self) -> None:
        """Free the copies. No graph may still read them."""
        self._copies = []

    @torch.no_grad()
    def _cast(self, dtype: torch.dtype) -> None:
        if not self._copies or self._copies[0].dtype != dtype:
            self._copies = [_copy_of(dtype, *each) for each in self._weights]
        torch._foreach_copy_(self._copies, [weight for weight, _ in self._weights])
        scaled = [
            (copy, scale) for copy, (_, scale) in zip(self._copies, self._weights, strict=True) if scale != 1
        ]
        if scaled:
            torch._foreach_mul_([copy for copy, _ in scaled], [scale for _, scale in scaled])


def _copy_of(dtype: torch.dtype, weight: Tensor, scale: float) -> Tensor:
    def pass_on(copy: Tensor) -> None:
        assert weight.grad is not None
        assert copy.grad is not None
        weight.grad.add_(copy.grad, alpha=scale)
        copy.grad = None

    copy = torch.empty_like(weight, dtype=dtype, requires_grad=weight.requires_grad)
    if weight.requires_grad:
        copy.register_post_accumulate_grad_hook(pass_on)  # type: ignore[no-untyped-call]
    return copy
