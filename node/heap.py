"""Allocator tuning for a process that merges models: use huge pages, and reuse freed memory.

Steps, merges and connections allocate and free thousands of vectors and messages. Faulting in fresh pages for
each takes longer than the arithmetic. This module must not import torch, which reads its settings on import.
"""

import ctypes
import os
import sys

RETAINED_BYTES_MAX = 256 << 20
LARGEST_BYTES = 32 << 20
"""The largest allocation that is reused. This is glibc's maximum."""
_TRIM_THRESHOLD, _TOP_PAD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -2, -3, -8
"""mallopt's parameter numbers."""


def use_large_pages() -> None:
    """Make torch request 2 MB pages on Linux. Call this before importing torch."""
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


def keep_freed_memory() -> None:
    if sys.platform != "linux":
        return
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # Other C libraries have none.
    if mallopt is not None:
        mallopt(_ARENA_MAX, 1)
        mallopt(_MMAP_THRESHOLD, LARGEST_BYTES)
        mallopt(_TRIM_THRESHOLD, RETAINED_BYTES_MAX)
        mallopt(_TOP_PAD, LARGEST_BYTES)


def trim_heap() -> None:
    """Return freed memory to the OS. Building a model leaves holes in the heap that are as large as the model."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
