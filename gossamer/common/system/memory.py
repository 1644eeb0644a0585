"""Available, anonymous and shared memory."""

import ctypes
import mmap
import sys
from pathlib import Path

import psutil

PREFETCHED_BYTES = 1 << 20


def available_bytes(platform: str = sys.platform) -> int:
    """Return the RAM that a program can take.

    On macOS, psutil counts only free and inactive pages, which can be half of what the system makes available.
    """
    memory = psutil.virtual_memory()
    percent = _macos_available_percent() if platform == "darwin" else 0
    return int(max(memory.available, memory.total * percent // 100))


def _macos_available_percent() -> int:
    """Return the figure that ``memory_pressure`` prints, or 0 if it is unknown."""
    percent = ctypes.c_int()
    size = ctypes.c_size_t(ctypes.sizeof(percent))
    has_failed = ctypes.CDLL(None).sysctlbyname(
        b"kern.memorystatus_level", ctypes.pointer(percent), ctypes.pointer(size), None, ctypes.c_size_t(0)
    )
    return 0 if has_failed else min(percent.value, 100)


if sys.platform == "win32":
    SHARED_MEMORY: Path | None = None

    def anonymous_mapping(size: int) -> mmap.mmap:
        try:
            return mmap.mmap(-1, size)
        except OSError as error:  # Windows promises no more than its memory and paging file can hold.
            raise MemoryError(error.strerror) from error

    def prefetch_mapping(mapping: mmap.mmap) -> None:
        pass

else:
    SHARED_MEMORY: Path | None = Path("/dev/shm")  # noqa: S108 - its files get random names and mode 0600
    """A folder whose files are in memory, if it exists."""

    def anonymous_mapping(size: int) -> mmap.mmap:
        return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)

    def prefetch_mapping(mapping: mmap.mmap) -> None:
        """Start reading evicted pages back into memory. On Windows, they are read when they are used."""
        # The system reads only so much ahead for one request.
        for start in range(0, len(mapping), PREFETCHED_BYTES):
            mapping.madvise(mmap.MADV_WILLNEED, start, PREFETCHED_BYTES)
