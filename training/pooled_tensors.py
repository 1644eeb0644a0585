"""Tensors backed by the buffer pool of ``common.buffers``."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.common.buffers import REUSED_BYTES_MIN, allocate_buffer


def pooled_empty(count: int, *, spill: bool = False) -> Tensor:
    if 4 * count < REUSED_BYTES_MIN:
        return torch.empty(count)
    return torch.frombuffer(allocate_buffer(4 * count, spill=spill), dtype=torch.float32)


def pooled_cat(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate flat fp32 CPU tensors."""
    return torch.cat(list(parts), out=pooled_empty(sum(map(len, parts))))
