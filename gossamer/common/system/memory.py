"""Anonymous and shared memory."""

from __future__ import annotations

import mmap
import sys
from pathlib import Path

PREFETCHED_BYTES = 1 << 20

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
