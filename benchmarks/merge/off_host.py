"""Keeps a stub trainer's gradient and optimizer state out of host memory, as if they were on a GPU."""

import mmap
import os
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from gossamer.training.inner.memory import memory_estimate
from gossamer.training.inner.trainer import Trainer

VARIABLE = "STUB_STATE_OFF_HOST"
"""The environment variable that enables it."""
WEIGHT_BYTES = 4


def keep_state_off_host() -> None:
    """Give new trainers zeros that take no memory until they are written, which stub steps never do."""
    if not os.environ.get(VARIABLE):
        return
    build = Trainer.__init__

    def build_with_lazy_zeros(*arguments: Any, **options: Any) -> None:
        with (
            mock.patch.object(torch, "zeros_like", lambda like: _lazy_zeros(like.shape)),
            mock.patch.object(Tensor, "new_zeros", lambda _, shape: _lazy_zeros(shape)),
        ):
            build(*arguments, **options)

    Trainer.__init__ = build_with_lazy_zeros
    memory_estimate.TRAINED_BYTES = WEIGHT_BYTES


def _lazy_zeros(shape: int | tuple[int, ...]) -> Tensor:
    like = torch.empty(shape, device="meta")
    memory = mmap.mmap(-1, like.nbytes + 4, flags=mmap.MAP_PRIVATE)
    memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=torch.float32)[: like.numel()].view(like.shape)
