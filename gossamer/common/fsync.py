"""Has what was written to a file outlast a power cut.

On a Mac ``os.fsync`` leaves it in the cache of the drive, from which it comes to the medium late and in any order; the
system has a call of its own for all the way.
"""

from __future__ import annotations

import contextlib
import fcntl
import os


def sync(descriptor: int) -> None:
    """Return once all of an open file, or of an open folder's list of names, is on the medium. Raises OSError."""
    if (all_the_way := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        with contextlib.suppress(OSError):  # A file system on the network, perhaps, that does not know it.
            fcntl.fcntl(descriptor, all_the_way)
            return
    os.fsync(descriptor)
