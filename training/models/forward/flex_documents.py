"""Attention within documents through FlexAttention, for PyTorch's builds without FlashAttention, as on Windows.

All rows form one sequence, in which each token sees those from some first one up to itself. The blocks that hold such
pairs are listed on the device, so the kernels depend only on the number of tokens.

Shape suffixes: N tokens of all rows, H heads, D head size, Q blocks of queries, K blocks of keys.
"""

import functools
from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention.flex_attention import BlockMask, flex_attention

from gossamer.training.devices.compiler import OPTIONS, prepare_triton

BLOCK = 128
TOKENS_MULTIPLE = 512
"""Each number of tokens is compiled anew, so few should occur."""
COMPILED_MAX = 64


def attend(
    query: Tensor, key: Tensor, value: Tensor, offsets: Tensor, window: int | None, scale: float | None
) -> Tensor:
    """Map queries, keys and values (N, H, D) to outputs of that shape."""
    count, missing = len(query), -len(query) % TOKENS_MULTIPLE
    firsts_N = first_visible(offsets, count + missing, window)
    query, key, value = (
        F.pad(each, (0, 0, 0, 0, 0, missing)) if missing else each for each in (query, key, value)
    )
    if torch.compiler.is_compiling():
        return _attend(query, key, value, firsts_N, scale)[:count]
    # A layer that suits none of its graphs runs eagerly, and FlexAttention would then store all scores.
    with torch.compiler.set_stance("default"), torch._dynamo.config.patch(recompile_limit=COMPILED_MAX):
        return _compiled()(query.contiguous(), key.contiguous(), value.contiguous(), firsts_N, scale)[:count]


def first_visible(offsets: Tensor, count: int, window: int | None) -> Tensor:
    """Tokens beyond the last offset form one more document."""
    tokens_N = torch.arange(count, dtype=offsets.dtype, device=offsets.device)
    firsts_N = offsets[torch.searchsorted(offsets, tokens_N, right=True) - 1]
    return torch.maximum(firsts_N, tokens_N - (window - 1)) if window else firsts_N


def block_mask(firsts_N: Tensor) -> BlockMask:
    def is_visible(_row: Tensor, _head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        return (key <= query) & (key >= firsts_N[query])

    begins_K = torch.arange(0, len(firsts_N), BLOCK, device=firsts_N.device)
    any_QK = (begins_K + BLOCK > firsts_N[::BLOCK, None]) & (begins_K <= begins_K[:, None])
    full_QK = (begins_K >= firsts_N[BLOCK - 1 :: BLOCK, None]) & (begins_K < begins_K[:, None])
    partly_QK = any_QK & ~full_QK
    lists = [part for each in (partly_QK, full_QK, partly_QK.T, full_QK.T) for part in _listed(each)]
    return BlockMask((len(firsts_N), len(firsts_N)), *lists, (BLOCK, BLOCK), is_visible)  # type: ignore[arg-type, call-arg]


def _listed(is_chosen: Tensor) -> tuple[Tensor, Tensor]:
    """Return the number of chosen blocks in each row, and their indices ahead of the others'."""
    chosen = is_chosen.int()[None, None].contiguous()
    return chosen.sum(-1, dtype=torch.int32), chosen.argsort(dim=-1, descending=True, stable=True).int()


def _attend(query: Tensor, key: Tensor, value: Tensor, firsts_N: Tensor, scale: float | None) -> Tensor:
    query, key, value = (each[None].transpose(1, 2) for each in (query, key, value))
    outputs = flex_attention(query, key, value, block_mask=block_mask(firsts_N), scale=scale, enable_gqa=True)
    assert isinstance(outputs, Tensor)
    return outputs.transpose(1, 2).squeeze(0)


@functools.cache
def _compiled() -> Callable[..., Tensor]:
    prepare_triton()
    return torch.compile(_attend, dynamic=False, fullgraph=True, options=OPTIONS)
