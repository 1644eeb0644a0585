"""Makes a GPU report a lack of memory, where its system would otherwise slow down without an error.

On Windows and under WSL2 the driver moves what does not fit into system memory. An Apple GPU may take more than the
machine can hold without swapping, and it keeps buffers and a compiled graph for every shape that it has seen.
"""

import gc
import os
import platform
import re
import sys

import structlog
import torch

from gossamer.training.devices.torch_builds import query_nvidia_smi

RESERVED_BYTES = 256 << 20
"""Left for the libraries' own allocations, and for the desktop."""

MPS_LIMIT_VARIABLE = "PYTORCH_MPS_HIGH_WATERMARK_RATIO"
MPS_COLLECTION_VARIABLE, MPS_COLLECTION_RATIO = "PYTORCH_MPS_LOW_WATERMARK_RATIO", "0.9"
"""Where the allocator starts to free its cache. The default of 1.4 is above our limit, and would never be reached."""
MPS_SHAPE_MULTIPLE = 64
MPS_CACHE_STEPS = 32
"""An Apple GPU's cache is emptied after this many steps."""


log = structlog.get_logger()


def has_windows_driver() -> bool:
    return sys.platform == "win32" or "microsoft" in platform.release().lower()


def gpu_memory(device: torch.device) -> tuple[int, int]:
    """Return the free and the total bytes. Under Windows' driver, CUDA counts other programs' memory as free."""
    module = torch.get_device_module(device.type)
    free, total = module.mem_get_info(device)
    if not has_windows_driver():
        return free, total
    # CUDA and nvidia-smi may number the cards differently.
    rows = query_nvidia_smi("uuid,memory.free")
    if row := rows and re.search(rf"{module.get_device_properties(device).uuid}, (\d+) MiB", rows):
        return min(free, int(row[1]) << 20), total
    log.warning(
        "cannot tell how much of the GPU's memory other programs use",
        why="nvidia-smi does not report it, and training slows down severely if the memory is overcommitted",
        fix="close games and other programs that use the GPU, or set memory_bytes_max in config.toml",
    )
    return free, total


def spare_memory(device: torch.device, bytes_max: int) -> int:
    """Return the bytes that this process can still allocate on a CUDA device, if it may use ``bytes_max`` in all."""
    available = gpu_memory(device)[0] + torch.cuda.memory_reserved(device)
    return min(available, bytes_max) - torch.cuda.memory_allocated(device)


def configure_mps() -> None:
    """Call this before the first use of an Apple GPU, when its allocator reads the environment."""
    if MPS_LIMIT_VARIABLE not in os.environ:
        os.environ.setdefault(MPS_COLLECTION_VARIABLE, MPS_COLLECTION_RATIO)


def limit_allocator(device: torch.device) -> None:
    """Limit this process to the GPU memory that is free now, or on a Mac to the system's recommended maximum."""
    if device.type == "mps" and MPS_LIMIT_VARIABLE not in os.environ:
        configure_mps()
        torch.mps.set_per_process_memory_fraction(1.0)
    elif device.type == "cuda" and has_windows_driver():
        free, total = gpu_memory(device)
        # A plan may use 90% of the free memory, so the reserve must stay below the rest.
        allowed = torch.cuda.memory_reserved(device) + free - min(RESERVED_BYTES, free // 20)
        torch.cuda.set_per_process_memory_fraction(min(1.0, allowed / total), device.index or 0)


def release_unused_models(device: torch.device) -> None:
    """Free the memory of discarded models, which the next memory plan would otherwise count as used."""
    if "torch._dynamo" in sys.modules:
        torch.compiler.reset()  # Compiled code can refer to a model.
    gc.unfreeze()  # An import may have frozen a model, see ``large_imports``.
    gc.collect()
    if release := getattr(torch.get_device_module(device.type), "empty_cache", None):
        release()


def trim_cache(device: torch.device, steps: int) -> None:
    """Call this after each step, with the number of steps so far."""
    if device.type == "mps" and steps % MPS_CACHE_STEPS == 0:
        torch.mps.empty_cache()


def shape_multiple(device: torch.device) -> int:
    """Return the multiple to which sizes that change in every step should be rounded up."""
    return MPS_SHAPE_MULTIPLE if device.type == "mps" else 1
