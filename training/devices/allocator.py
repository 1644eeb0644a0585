"""Makes a GPU report a lack of memory, where its system would otherwise slow down without an error.

On Windows and under WSL2 the driver moves what does not fit into system memory. An Apple GPU may take more than the
machine can hold without swapping, and it keeps buffers and a compiled graph for every shape that it has seen.
"""

from __future__ import annotations

import os
import platform
import sys

import torch

RESERVED_BYTES = 256 << 20
"""Left for the libraries' own allocations, and for the desktop."""

MPS_LIMIT_VARIABLE = "PYTORCH_MPS_HIGH_WATERMARK_RATIO"
MPS_SHAPE_MULTIPLE = 64
MPS_CACHE_STEPS = 32
"""An Apple GPU's cache is emptied after this many steps."""


def has_windows_driver() -> bool:
    return sys.platform == "win32" or "microsoft" in platform.release().lower()


def limit_allocator(device: torch.device) -> None:
    """Limit this process to the GPU memory that is free now, or on a Mac to the system's recommended maximum."""
    if device.type == "mps" and MPS_LIMIT_VARIABLE not in os.environ:
        torch.mps.set_per_process_memory_fraction(1.0)
    elif device.type == "cuda" and has_windows_driver():
        free, total = torch.cuda.mem_get_info(device)
        # A plan may use 90% of the free memory, so the reserve must stay below the rest.
        allowed = torch.cuda.memory_reserved(device) + free - min(RESERVED_BYTES, free // 20)
        torch.cuda.set_per_process_memory_fraction(min(1.0, allowed / total), device.index or 0)


def trim_cache(device: torch.device, steps: int) -> None:
    """Call this after each step, with the number of steps so far."""
    if device.type == "mps" and steps % MPS_CACHE_STEPS == 0:
        torch.mps.empty_cache()


def shape_multiple(device: torch.device) -> int:
    """Return the multiple to which sizes that change in every step should be rounded up."""
    return MPS_SHAPE_MULTIPLE if device.type == "mps" else 1
