"""A thread-safe pool of large buffers.

Every merge allocates and frees model-sized blobs and vectors, and faulting in fresh pages takes longer than
the arithmetic or encryption done on them. A buffer returns to the pool when its last view (numpy array,
memoryview or tensor) is garbage collected. The pool never holds more buffers of one size than were in use at
the same time, and a new buffer takes no physical memory until it is written.
"""

from __future__ import annotations

import contextlib
import mmap
import weakref
from collections import defaultdict

import numpy as np

Data = bytes | memoryview

REUSED_BYTES_MIN = 1 << 20  # Smaller buffers are allocated with malloc.
LARGE_PAGE_BYTES = 2 << 20

_idle: defaultdict[int, list[mmap.mmap]] = defaultdict(list)
"""Free buffers, by size, that were used since the last call to ``release_unused``."""
_stale: dict[int, list[mmap.mmap]] = {}
"""Free buffers, by size, that were not used since that call."""


def allocate_buffer(size: int) -> memoryview:
    """Return an uninitialized writable buffer, page-aligned if ``size`` is at least ``REUSED_BYTES_MIN``."""
    if size < REUSED_BYTES_MIN:
        return memoryview(bytearray(size))
    memory = _acquire(_rounded(size))
    array = np.frombuffer(memory, np.uint8, size)
    weakref.finalize(array, _return_to_pool, memory).atexit = False
    return array.data


def release_unused() -> None:
    """Return to the operating system every buffer that has not been used since the last call."""
    global _idle, _stale
    _idle, _stale = defaultdict(list), _idle


def _rounded(size: int) -> int:
    """Round up by at most 50%, so that requests of similar sizes can reuse the same buffers."""
    step = 1 << (size.bit_length() - 2)
    return -(-size // step) * step


def _acquire(size: int) -> mmap.mmap:
    for pool in (_idle, _stale):
        with contextlib.suppress(KeyError, IndexError):
            return pool[size].pop()
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    if size >= LARGE_PAGE_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):  # The kernel may lack huge page support.
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _return_to_pool(memory: mmap.mmap) -> None:
    _idle[len(memory)].append(memory)
