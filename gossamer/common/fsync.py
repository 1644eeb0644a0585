"""An fsync that survives power loss on macOS too, where ``os.fsync`` leaves the data in the drive's cache."""

from __future__ import annotations

import contextlib
import fcntl
import os


def sync(descriptor: int) -> None:
    """Flush an open file or directory to stable storage. Raises OSError."""
    if (full_fsync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        with contextlib.suppress(OSError):  # Network file systems may not support it.
            fcntl.fcntl(descriptor, full_fsync)
            return
    os.fsync(descriptor)
