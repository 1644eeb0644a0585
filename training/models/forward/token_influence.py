"""Measures which tokens a model's logits depend on, from the gradient of their embeddings."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

PROBE_TOKENS = 4
"""The length of each of the two halves of a probe."""
LEAK_MAX = 1e-4
"""The scans of recurrent layers may leave rounding errors, so a smaller relative influence does not count."""


def token_influence(model: Any, logits_of: Callable[[Tensor], Tensor]) -> tuple[Tensor, Tensor]:
    """Return how much the result of ``logits_of`` depends on the first and on the second half of a row of tokens."""
    embeddings = model.get_input_embeddings()
    rows, width = embeddings.weight.shape
    indices = torch.arange(2 * PROBE_TOKENS, device=embeddings.weight.device)
    tokens = (indices + rows // 2) % rows
    offsets = torch.zeros(len(indices), width, device=indices.device).requires_grad_()

    def add_offsets(_module: nn.Module, _args: object, output: Tensor) -> Tensor:
        return output + offsets.to(output.dtype)

    with torch.enable_grad(), embeddings.register_forward_hook(add_offsets):
        value = logits_of(tokens[None]).float().logsumexp(-1).sum()
        if not value.requires_grad:
            return torch.zeros(()), torch.zeros(())
        (gradient,) = torch.autograd.grad(value, offsets, materialize_grads=True)
    first, second = gradient.cpu().abs().chunk(2)
    return first.sum(), second.sum()


def influence_on_first_half(model: Any) -> tuple[Tensor, Tensor]:
    return token_influence(
        model, lambda tokens: model(input_ids=tokens, use_cache=False).logits[:, :PROBE_TOKENS]
    )


def sees_later_tokens(earlier: Tensor, later: Tensor) -> bool:
    """Judge the result of ``influence_on_first_half``."""
    return bool(later > LEAK_MAX * earlier)
