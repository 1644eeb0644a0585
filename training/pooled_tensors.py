"""Vectors in memory that is used again (``common.buffers``)."""

from __future__ import annotations

import torch
from torch import Tensor

from gossamer.common.buffers import REUSED_BYTES_MIN, buffer_of


def room_for(count: int) -> Tensor:
    """A flat fp32 vector of ``count`` values, whatever they are."""
    if 4 * count < REUSED_BYTES_MIN:
        return torch.empty(count)
    return torch.frombuffer(buffer_of(4 * count), dtype=torch.float32)
