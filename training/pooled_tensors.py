"""Tensors backed by the buffer pool of ``common.buffers``."""

from __future__ import annotations

import torch
from torch import Tensor

from gossamer.common.buffers import REUSED_BYTES_MIN, allocate_buffer


def pooled_empty(count: int) -> Tensor:
    if 4 * count < REUSED_BYTES_MIN:
        return torch.empty(count)
    return torch.frombuffer(allocate_buffer(4 * count), dtype=torch.float32)
