"""A thread-safe pool of large buffers, with a memory budget.

Every merge allocates and frees model-sized blobs and vectors, and faulting in fresh pages takes longer than
the arithmetic or encryption done on them. A buffer returns to the pool when its last view (numpy array,
memoryview or tensor) is garbage collected. The pool never holds more buffers of one size than were in use at
the same time, and a new buffer takes no physical memory until it is written.

Once a scratch folder is set, large buffers that exceed the budget are *spilled*: they map a nameless file, so the
operating system can evict their pages, and the file disappears with the buffer or the process.
"""

import contextlib
import errno
import mmap
import os
import shutil
import tempfile
import threading
import weakref
from collections import defaultdict
from pathlib import Path

import numpy as np
import structlog

from gossamer.common.system.memory import anonymous_mapping, prefetch_mapping

Data = bytes | memoryview

REUSED_BYTES_MIN = 1 << 20  # Smaller buffers are allocated with malloc.
LARGE_PAGE_BYTES = 2 << 20
SPILLED_BYTES_MIN = 8 << 20
"""Smaller buffers, such as network frames, always stay in memory."""
BUDGET_BYTES_MIN = 1 << 30
DISK_RESERVE_BYTES = 256 << 20
"""Free disk space that spilled buffers leave for merge records and logs."""
MAPPED_FILE_BYTES_MIN = 16 << 20
"""Smaller files are read instead of mapped."""

log = structlog.get_logger()


class BufferPool:
    def __init__(self, budget_bytes: int = BUDGET_BYTES_MIN) -> None:
        self.budget_bytes = budget_bytes
        """The most memory for buffers, whether in use or free. It applies only if there is a scratch folder."""
        self.scratch_folder: Path | None = None
        self._idle: defaultdict[int, list[mmap.mmap]] = defaultdict(list)
        """Free buffers, by size, that were used since the last call to ``release_unused``."""
        self._stale: dict[int, list[mmap.mmap]] = {}
        """Free buffers, by size, that were not used since that call."""
        self._in_memory: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
        self._growing = threading.Lock()
        self._is_disk_usable = True

    @property
    def memory_bytes(self) -> int:
        with self._growing:
            return sum(map(len, self._in_memory))

    def allocate(self, size: int, *, spill: bool = False) -> memoryview:
        if size < REUSED_BYTES_MIN:
            return memoryview(bytearray(size))
        rounded = _rounded(size)
        memory = None if spill else self._take_free(rounded)
        if memory is None and size >= SPILLED_BYTES_MIN and self.scratch_folder is not None:
            must_spill = spill or not self._make_room(rounded)
            if must_spill and (mapped := self._spill(self.scratch_folder, size)) is not None:
                return memoryview(mapped)
        if memory is None:
            memory = _with_large_pages(anonymous_mapping(rounded))
            with self._growing:
                self._in_memory.add(memory)
        array = np.frombuffer(memory, np.uint8, size)
        weakref.finalize(array, self._put_back, memory).atexit = False
        return array.data

    def release_unused(self) -> None:
        self._idle, self._stale = defaultdict(list), self._idle

    def _take_free(self, size: int) -> mmap.mmap | None:
        for free in (self._idle, self._stale):
            with contextlib.suppress(KeyError, IndexError):
                return free[size].pop()
        return None

    def _put_back(self, memory: mmap.mmap) -> None:
        self._idle[len(memory)].append(memory)

    def _make_room(self, size: int) -> bool:
        """Return whether ``size`` more bytes fit in the budget, after releasing free buffers if that is enough."""
        excess = self.memory_bytes + size - self.budget_bytes
        sizes = [each for free in (self._stale, self._idle) for each, kept in [*free.items()] for _ in kept]
        if sum(sizes) < excess:
            return False
        for each in sizes:
            if excess > 0 and self._take_free(each) is not None:
                excess -= each
        return True

    def _spill(self, folder: Path, size: int) -> mmap.mmap | None:
        """Map a new scratch file, or return None if that fails. Only the first of consecutive failures is logged."""
        try:
            mapped = _map_scratch_file(folder, size)
        except OSError as error:
            if self._is_disk_usable:
                log.warning(
                    "cannot keep large buffers on disk, so the node needs more memory",
                    why=f"{folder}: {error.strerror}",
                    fix="free some disk space",
                )
            mapped = None
        self._is_disk_usable = mapped is not None
        return mapped


_pool = BufferPool()


def allocate_buffer(size: int, *, spill: bool = False) -> memoryview:
    """Return an uninitialized writable buffer, page-aligned if ``size`` is at least ``REUSED_BYTES_MIN``.

    Set ``spill`` for data that is rarely used, so that a large buffer is spilled even if it fits in the budget.
    """
    return _pool.allocate(size, spill=spill)


def prefetch(buffer: memoryview) -> None:
    """Start reading a spilled buffer back into memory, if the system has evicted it."""
    if isinstance(mapping := buffer.obj, mmap.mmap):
        prefetch_mapping(mapping)


def release_unused() -> None:
    """Return to the operating system every buffer that has not been used since the last call."""
    _pool.release_unused()


def use_scratch_folder(folder: Path) -> None:
    """Enforce this process's memory budget from now on, by spilling to files in ``folder``."""
    _pool.scratch_folder = folder


def raise_memory_budget(size: int) -> None:
    """Let this process keep at least ``size`` bytes of buffers in memory."""
    _pool.budget_bytes = max(_pool.budget_bytes, size)


def map_file(path: Path) -> Data:
    """Return the content of a file, as a copy-on-write mapping if it is large. Raises OSError.

    The file must not be modified in place while the result is in use. Only Windows refuses to delete or replace it.
    """
    with path.open("rb", buffering=0) as file:
        if os.fstat(file.fileno()).st_size < MAPPED_FILE_BYTES_MIN:
            return file.readall()
        # Read it once, because a damaged sector raises an error here, but kills a process that maps it.
        block = bytearray(REUSED_BYTES_MIN)
        while file.readinto(block):
            pass
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


def _rounded(size: int) -> int:
    """Round up, so that requests of similar sizes can reuse the same buffers."""
    step = min(1 << (size.bit_length() - 2), LARGE_PAGE_BYTES)
    return -(-size // step) * step


def _with_large_pages(memory: mmap.mmap) -> mmap.mmap:
    if len(memory) >= LARGE_PAGE_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):  # The kernel may lack huge page support.
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _map_scratch_file(folder: Path, size: int) -> mmap.mmap:
    """Raises OSError. The space is reserved first, because writing to a mapping on a full disk kills the process."""
    if shutil.disk_usage(folder).free < size + DISK_RESERVE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(size)
        if hasattr(os, "posix_fallocate"):  # Only Linux has it.
            os.posix_fallocate(file.fileno(), 0, size)
        return _with_large_pages(mmap.mmap(file.fileno(), size))
