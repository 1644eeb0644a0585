"""How a process that merges models has its memory: in large pages, and kept once it has it.

Steps, merges and connections make and drop thousands of vectors and messages. Fresh pages for each of them take
longer than the arithmetic. Imports no torch, which has to be told before it is there.
"""

from __future__ import annotations

import ctypes
import os
import sys

KEPT_BYTES = 256 << 20
LARGEST_BYTES = 32 << 20
"""Of one piece of memory that is kept: more the GNU C library does not allow."""
_TRIM_THRESHOLD, _TOP_PAD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -2, -3, -8
"""How mallopt calls its settings."""


def use_large_pages() -> None:
    """Have torch ask for pages of 2 MB, on Linux. To be called before it is imported."""
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


def keep_freed_memory() -> None:
    """Have up to ``KEPT_BYTES`` of freed memory used again, by all threads, and not given back at once."""
    if sys.platform != "linux":
        return
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # Other C libraries have none.
    if mallopt is not None:
        mallopt(_ARENA_MAX, 1)
        mallopt(_MMAP_THRESHOLD, LARGEST_BYTES)
        mallopt(_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_TOP_PAD, LARGEST_BYTES)


def give_back_freed_memory() -> None:
    """Once a model is built: the tensors that it was made of lie between what stays, and are as large as itself."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
