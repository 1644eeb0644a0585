"""Keeps the memory of grouped-query attention linear in the length of a row.

Without a mask, transformers leaves the grouping to PyTorch. On CUDA without FlashAttention, as on a T4, on Windows or
in fp32, that selects a kernel that stores all scores: 8 GiB for 32 heads and 8,192 tokens. With the keys and values
repeated, as they are with a mask, the memory-efficient kernel applies. GPUs that only emulate bf16 lack that kernel in
bf16, so they attend in fp32.
"""

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from gossamer.training.devices.capabilities import gpu_multiplies_bf16
from gossamer.training.models.huggingface import attention_registries

AFFECTED_DEVICES = ("cuda",)


def repeat_grouped_heads(device: torch.device) -> None:
    """Change the ``sdpa`` attention of transformers in this process, if ``device`` needs that."""
    if device.type in AFFECTED_DEVICES:
        _register()


def attention_dtype(device: torch.device, dtype: torch.dtype) -> torch.dtype:
    is_emulated = (
        dtype == torch.bfloat16 and device.type in AFFECTED_DEVICES and not gpu_multiplies_bf16(device)
    )
    return torch.float32 if is_emulated else dtype


@functools.cache
def _register() -> None:
    _, registry = attention_registries()
    registry.register("sdpa", functools.partial(_attention, registry["sdpa"]))


def _attention(
    original: Callable[..., Any],
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Any,
    *args: Any,
    **options: Any,
) -> Any:
    """Queries, keys and values have the shape (rows, heads, tokens, size)."""
    groups = query.shape[1] // key.shape[1]
    if attention_mask is None and groups > 1 and query.shape[2] > 1 and query.device.type in AFFECTED_DEVICES:
        key, value = (each.repeat_interleave(groups, dim=1) for each in (key, value))
        module = SimpleNamespace(is_causal=getattr(module, "is_causal", True))  # It no longer has groups.
    if query.shape[2] == 1 or attention_dtype(query.device, query.dtype) == query.dtype:
        return original(module, query, key, value, attention_mask, *args, **options)
    if isinstance(attention_mask, Tensor) and attention_mask.is_floating_point():
        attention_mask = attention_mask.float()
    outputs, weights = original(
        module, query.float(), key.float(), value.float(), attention_mask, *args, **options
    )
    return outputs.to(query.dtype), weights
