"""Large stretches of memory, used again once nobody looks at them any more.

Shards and vectors as large as a model come and go with every merge, and fresh pages take longer than the arithmetic or
the cipher that they are for. Of one size there are never more than were in use at a time. Fresh ones take no memory
before they are written to.

Relies on: whatever views a numpy array, a memoryview or a tensor, keeps that array. May be called from any thread.
"""

from __future__ import annotations

import contextlib
import mmap
import weakref
from collections import defaultdict

import numpy as np

Data = bytes | memoryview

REUSED_BYTES_MIN = 1 << 20
"""Less than this is left to the C library."""
LARGE_PAGE_BYTES = 2 << 20

_idle: defaultdict[int, list[mmap.mmap]] = defaultdict(list)
"""By size: what was in use since ``let_go`` was last called."""
_stale: dict[int, list[mmap.mmap]] = {}
"""What was not."""


def buffer_of(size: int) -> memoryview:
    """``size`` bytes to write to, whatever they are now. From ``REUSED_BYTES_MIN`` on they begin with a page."""
    if size < REUSED_BYTES_MIN:
        return memoryview(bytearray(size))
    memory = _memory_of(_rounded(size))
    looked_at = np.frombuffer(memory, np.uint8, size)
    weakref.finalize(looked_at, _take_back, memory).atexit = False
    return looked_at.data


def let_go() -> None:
    """Give the system back what nobody has used since the last call."""
    global _idle, _stale
    _idle, _stale = defaultdict(list), _idle


def _rounded(size: int) -> int:
    """Up by a half at most, so that pieces of nearly one size share their memory."""
    step = 1 << (size.bit_length() - 2)
    return -(-size // step) * step


def _memory_of(size: int) -> mmap.mmap:
    for kept in (_idle, _stale):
        with contextlib.suppress(KeyError, IndexError):
            return kept[size].pop()
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    if size >= LARGE_PAGE_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):  # A kernel that was built without them.
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _take_back(memory: mmap.mmap) -> None:
    _idle[len(memory)].append(memory)
