"""Compares the product of a model's output head, and its gradient, with the CPU's before the first step.

All other gradients pass through that one, and a fault in it does not show in the loss. The device computes a whole
chunk of tokens, since the shape selects the kernel. The tokens repeat, so that the CPU needs only a few.

Shape suffixes: N tokens, D width, V vocabulary.
"""

import contextlib
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.devices.agreement import TOLERANCES, sample, wrong_results
from gossamer.training.inner.loss import CHUNK_TOKENS
from gossamer.training.models.forward.head_product import head_product

DISTINCT_TOKENS, BLOCK_WORDS = 4, 4096

Autocast = Callable[[], contextlib.AbstractContextManager[Any]]


def check_head(model: Any, autocast: Autocast, tokens: int) -> None:
    """Check a model that is on a GPU, and whose micro-batches have ``tokens``. Raises DeviceError."""
    weight = getattr(_head_of(model), "weight", None)
    if weight is not None and weight.is_floating_point() and not (weight.is_cpu or weight.is_meta):
        check_product(weight.detach(), autocast, min(tokens, CHUNK_TOKENS))


def _head_of(model: Any) -> Any:
    if hasattr(model, "get_output_embeddings"):
        return model.get_output_embeddings()
    # The built-in GPT's head is tied to its first embedding, and a classifier's is its last layer.
    embeddings = [each for each in model.modules() if isinstance(each, nn.Embedding)]
    return embeddings[0] if embeddings else [*model.modules()][-1]


def check_product(
    weight_VD: Tensor, autocast: Autocast = contextlib.nullcontext, tokens: int = CHUNK_TOKENS
) -> None:
    """Raise DeviceError if the device of a head's weight gives wrong results with it."""
    gradient_NV, hidden_ND = (
        sample(DISTINCT_TOKENS, size, seed=size) / size**0.5 for size in weight_VD.shape
    )
    repeats = max(1, tokens // DISTINCT_TOKENS)
    actual = _on_device(hidden_ND.repeat(repeats, 1), weight_VD, gradient_NV.repeat(repeats, 1), autocast)
    expected = _on_cpu(hidden_ND, weight_VD, gradient_NV)
    dtype = actual[0].dtype
    for name, ours, theirs in zip(("logits", "gradients"), actual, expected, strict=True):
        if not theirs.to(dtype).isfinite().all():
            return  # The weights are at fault, which the first steps report.
        difference = ours.float().view(repeats, -1).sub_(theirs.flatten())
        error = float(difference.norm(dim=1).max() / theirs.norm().clamp(min=1e-30))
        if not error <= TOLERANCES[dtype]:
            how = f"differ from the CPU's by {error:.1%}" if math.isfinite(error) else "are not finite"
            raise wrong_results(
                weight_VD.device, name, f"for an output head of {len(weight_VD):,} rows they {how}"
            )


@torch.enable_grad()
def _on_device(hidden_ND: Tensor, weight_VD: Tensor, gradient_NV: Tensor, autocast: Autocast) -> list[Tensor]:
    # Fresh memory holds zeros, which would hide a kernel that reads beyond its operands. The allocator reuses this.
    weight_VD.new_full((3, *gradient_NV.shape), math.nan)
    hidden_ND = hidden_ND.to(weight_VD).requires_grad_()
    with autocast():
        logits_NV = head_product(hidden_ND, weight_VD)
    (result_ND,) = torch.autograd.grad(logits_NV, hidden_ND, gradient_NV.to(logits_NV))
    return [logits_NV.detach().cpu(), result_ND.cpu()]


def _on_cpu(hidden_ND: Tensor, weight_VD: Tensor, gradient_NV: Tensor) -> list[Tensor]:
    logits_NV, result_ND = torch.empty_like(gradient_NV), torch.zeros_like(hidden_ND)
    for start in range(0, len(weight_VD), BLOCK_WORDS):
        words = slice(start, start + BLOCK_WORDS)
        block = weight_VD[words].cpu().float()
        logits_NV[:, words] = hidden_ND @ block.T
        result_ND += gradient_NV[:, words] @ block
    return [logits_NV, result_ND]
