"""The batch type, and tensor helpers for next-symbol prediction, where a symbol is a byte or a token."""

from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

type Batch = tuple[Any, Tensor]
"""The model's single input argument for n rows, and int64 targets (n, ...). The logits are (n, ..., classes).

A task's batches are on the host. ``training.inner.execution`` completes them for the device.
"""

IGNORE_INDEX = -100
"""The target value that the loss ignores; the default of torch's ``cross_entropy``."""


def on_device(array: NDArray[Any], device: torch.device) -> Tensor:
    """Copy ``array`` to ``device`` without waiting for a GPU. The caller may free the array immediately."""
    # CUDA stages pageable memory before the call returns; other devices may read it later.
    return torch.from_numpy(array).to(device, non_blocking=device.type == "cuda")


def uploaded(tensor: Tensor, device: torch.device) -> Tensor:
    """Like ``on_device``, for a tensor of any size. CUDA would stage a large one only when its stream is idle."""
    if device.type == "cuda" and tensor.is_cpu:
        return tensor.contiguous().pin_memory().to(device, non_blocking=True)
    return tensor.to(device)
