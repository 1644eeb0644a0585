"""Attention within documents through FlexAttention, for PyTorch's builds without FlashAttention, as on Windows.

All rows form one sequence, in which each token sees those from some first one up to itself. The blocks that hold such
pairs are listed on the host, once for all layers, so the kernels depend only on the number of tokens.

Shape suffixes: N tokens of all rows, H heads, D head size, Q blocks of queries, K blocks of keys.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from gossamer.training.devices.compiler import OPTIONS, prepare_triton

BLOCK = 128
TOKENS_MULTIPLE = 512
"""Each number of tokens is compiled anew, so few should occur."""
COMPILED_MAX = 64
NARROW_HEAD_MAX = 128
WIDE_OPTIONS = {f"bwd_BLOCK_{each}": 32 for each in ("M1", "N1", "M2", "N2")}
"""For wider heads, the tiles that PyTorch 2.14 chooses exceed the shared memory of an RTX 50."""


class Blocks(NamedTuple):
    """Which tokens see which, in all layers with this ``window``."""

    window: int | None
    firsts_N: Tensor
    lists: tuple[Tensor, ...]
    """The counts and the indices of the blocks that are partly and fully visible, for queries and then for keys."""

    @classmethod
    def of(cls, offsets: Tensor, window: int | None) -> Blocks:
        """Both are on the host. The tokens that pad the sequence form one more document."""
        count = int(offsets[-1])
        tokens_N = torch.arange(count + -count % TOKENS_MULTIPLE, dtype=offsets.dtype)
        firsts_N = offsets[torch.searchsorted(offsets, tokens_N, right=True) - 1]
        firsts_N = torch.maximum(firsts_N, tokens_N - (window - 1)) if window else firsts_N
        begins_K = tokens_N[::BLOCK]
        any_QK = (begins_K + BLOCK > firsts_N[::BLOCK, None]) & (begins_K <= begins_K[:, None])
        full_QK = (begins_K >= firsts_N[BLOCK - 1 :: BLOCK, None]) & (begins_K < begins_K[:, None])
        partly_QK = any_QK & ~full_QK
        kinds = partly_QK, full_QK, partly_QK.T, full_QK.T
        return cls(window, firsts_N, tuple(part for each in kinds for part in _listed(each)))

    def to(self, device: torch.device) -> Blocks:
        return Blocks(self.window, self.firsts_N.to(device), tuple(each.to(device) for each in self.lists))

    def mask(self) -> Any:
        from torch.nn.attention.flex_attention import BlockMask

        firsts_N = self.firsts_N

        def is_visible(_row: Tensor, _head: Tensor, query: Tensor, key: Tensor) -> Tensor:
            return (key <= query) & (key >= firsts_N[query])

        return BlockMask((len(firsts_N), len(firsts_N)), *self.lists, (BLOCK, BLOCK), is_visible)  # type: ignore[arg-type, call-arg]


def _listed(is_chosen: Tensor) -> tuple[Tensor, Tensor]:
    """Return the number of chosen blocks in each row, and their indices ahead of the others'."""
    chosen = is_chosen.int()[None, None].contiguous()
    return chosen.sum(-1, dtype=torch.int32), chosen.argsort(dim=-1, descending=True, stable=True).int()


def attend(query: Tensor, key: Tensor, value: Tensor, blocks: Blocks, scale: float | None) -> Tensor:
    """Map queries, keys and values (N, H, D) to outputs of that shape."""
    count, missing = len(query), len(blocks.firsts_N) - len(query)
    query, key, value = (
        F.pad(each, (0, 0, 0, 0, 0, missing)) if missing else each for each in (query, key, value)
    )
    if torch.compiler.is_compiling():
        return _attend(query, key, value, blocks, scale)[:count]
    # A layer that suits none of its graphs runs eagerly, and FlexAttention would then store all scores.
    with torch.compiler.set_stance("default"), torch._dynamo.config.patch(recompile_limit=COMPILED_MAX):
        return _compiled()(query.contiguous(), key.contiguous(), value.contiguous(), blocks, scale)[:count]


def _attend(query: Tensor, key: Tensor, value: Tensor, blocks: Blocks, scale: float | None) -> Tensor:
    from torch.nn.attention.flex_attention import flex_attention  # Importing it takes a second.

    options: Any = WIDE_OPTIONS if query.shape[-1] > NARROW_HEAD_MAX else None
    query, key, value = (each[None].transpose(1, 2) for each in (query, key, value))
    outputs = flex_attention(
        query, key, value, block_mask=blocks.mask(), scale=scale, enable_gqa=True, kernel_options=options
    )
    assert isinstance(outputs, Tensor)
    return outputs.transpose(1, 2).squeeze(0)


@functools.cache
def _compiled() -> Callable[..., Tensor]:
    prepare_triton()
    return torch.compile(_attend, dynamic=False, fullgraph=True, options=OPTIONS)
