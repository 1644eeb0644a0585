"""Advisory file locks, which the system releases when the descriptor is closed or its process dies.

On Linux and macOS they are flocks. Windows' locks also block reads and writes, so there they
cover one byte far beyond the end of the file.
"""

import contextlib
import errno
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from gossamer.common.system.files import SELF_DELETING, open_descriptor

FOLDER_LOCK = ".writing.lock"
"""On Windows, this file in a folder is locked in its place."""

if sys.platform == "win32":
    import msvcrt

    import pywintypes
    import win32con
    import win32file

    from gossamer.common.system.win32_errors import as_os_error

    POLL_S = 0.1
    _LOCK_VIOLATION = 33

    def _locked_byte() -> object:
        position = pywintypes.OVERLAPPED()
        position.OffsetHigh = 1 << 30
        return position

    def _try_lock(descriptor: int, flags: int) -> None:
        flags |= win32con.LOCKFILE_FAIL_IMMEDIATELY
        try:
            with as_os_error():
                win32file.LockFileEx(msvcrt.get_osfhandle(descriptor), flags, 1, 0, _locked_byte())
        except OSError as error:
            if error.winerror == _LOCK_VIOLATION:
                raise BlockingIOError(errno.EAGAIN, error.strerror) from None
            raise

    def try_lock(descriptor: int) -> None:
        _try_lock(descriptor, win32con.LOCKFILE_EXCLUSIVE_LOCK)

    def wait_for_lock(descriptor: int) -> None:
        while True:  # Ctrl-C could not interrupt a blocking call.
            try:
                return try_lock(descriptor)
            except BlockingIOError:
                time.sleep(POLL_S)

    def is_locked(descriptor: int) -> bool:
        try:
            _try_lock(descriptor, 0)
        except BlockingIOError:
            return True
        with as_os_error():
            win32file.UnlockFileEx(msvcrt.get_osfhandle(descriptor), 1, 0, _locked_byte())
        return False

    def open_to_lock(path: Path) -> int:
        # A folder cannot be locked, and a file could not be renamed while it is.
        lock_file = path / FOLDER_LOCK if path.is_dir() else path.with_name(f"{path.name}.lock")
        return open_descriptor(lock_file, os.O_RDWR | os.O_CREAT | SELF_DELETING)

else:
    import fcntl

    def try_lock(descriptor: int) -> None:
        """Take the exclusive lock. Raises BlockingIOError if another descriptor holds it."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def wait_for_lock(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def is_locked(descriptor: int) -> bool:
        """Return whether another descriptor holds the lock."""
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return False

    def open_to_lock(path: Path) -> int:
        """Return a descriptor whose lock stands for a folder, or for a file that is about to be written and renamed."""
        is_folder = path.is_dir()
        return open_descriptor(path, os.O_RDONLY if is_folder else os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW)


@contextlib.contextmanager
def holding(path: Path) -> Iterator[None]:
    """Lock ``path`` as ``open_to_lock`` does, if its drive has locks. Raises BlockingIOError if it is locked."""
    descriptor = open_to_lock(path)
    try:
        try:
            try_lock(descriptor)
        except BlockingIOError:
            raise
        except OSError:
            pass
        yield
    finally:
        os.close(descriptor)
