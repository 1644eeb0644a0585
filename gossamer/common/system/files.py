"""Opening, syncing, renaming, linking and deleting files. All functions raise OSError.

Windows refuses to rename, replace or delete a file that any process has open or mapped, and its descriptors translate
line ends unless they are told not to.
"""

import contextlib
import ctypes
import errno
import io
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO

CAN_RENAME_OPEN_FILES = sys.platform != "win32"
DIRECT_WRITES = getattr(os, "O_DIRECT", 0)
"""The flag for writes that bypass the page cache, or 0 if the system has none."""
SELF_DELETING = getattr(os, "O_TEMPORARY", 0)
"""The flag with which Windows deletes a file once no process has it open or mapped. Elsewhere it is 0."""
RETRY_PAUSES_S = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 1.0)
"""Readers and virus scanners hold a file only briefly."""
LONG_PATH_CHARS = 240
"""Windows limits ordinary paths to 259 characters, and those of folders to 247."""

_IN_USE = (5, 32, 1224)
"""ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION and ERROR_USER_MAPPED_FILE."""
_AT_FDCWD = -100
_EXCHANGE = 2
"""``RENAME_EXCHANGE`` on Linux, and ``RENAME_SWAP`` on macOS."""


class FileInUse(PermissionError):
    """Windows has refused to change a file, most likely because a process has it open or mapped."""

    @classmethod
    def at(cls, path: str | Path) -> FileInUse:
        return cls(errno.EACCES, "it is open in another program, or read-only", str(path))


def open_descriptor(path: str | Path, flags: int, mode: int = 0o666) -> int:
    """Like ``os.open``, but always in binary mode."""
    return os.open(path, flags | getattr(os, "O_BINARY", 0), mode)


def exists(path: Path) -> bool:
    """Unlike ``Path.exists``, raise OSError if the answer is unknown, as in a folder that may not be entered."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def is_same_file(first: Path, second: Path) -> bool:
    """Like ``Path.samefile``, but also on the network drives that give every file the inode number 0."""
    status, other = first.stat(), second.stat()
    return os.path.samestat(status, other) if status.st_ino else first.resolve() == second.resolve()


def write_text(path: Path, text: str) -> None:
    """Write UTF-8 with the line ends of ``text``, so that all systems produce the same bytes."""
    path.write_bytes(text.encode())


def replace(source: Path, target: Path, *, durable: bool = False) -> None:
    """Rename the closed file or folder ``source``. With ``durable``, the new name survives a power cut.

    Raises FileInUse if either stays in use for a few seconds.
    """
    _when_free(target, lambda: _replace(source, target, durable))


def delete(path: Path) -> None:
    """Delete a file if it exists. Raises FileInUse without waiting."""
    _noting_use(path, lambda: path.unlink(missing_ok=True))


def delete_when_free(path: Path) -> None:
    """Like ``delete``, but wait for a few seconds while the file is in use."""
    _when_free(path, lambda: path.unlink(missing_ok=True))


def delete_tree(folder: Path) -> None:
    """Delete a folder, however long the paths in it are."""
    _when_free(folder, lambda: shutil.rmtree(unlimited_path(folder)))


def _when_free(path: Path, change: Callable[[], None]) -> None:
    for pause_s in RETRY_PAUSES_S:
        with contextlib.suppress(FileInUse):
            return _noting_use(path, change)
        time.sleep(pause_s)
    return _noting_use(path, change)


def _noting_use(path: Path, change: Callable[[], None]) -> None:
    try:
        change()
    except OSError as error:
        if getattr(error, "winerror", None) in _IN_USE:
            raise FileInUse.at(path) from error
        raise


def link_or_copy(source: Path, target: Path) -> None:
    """Make the file at the absolute path ``source`` available at ``target``. Copy it only if it cannot be linked."""
    try:
        _link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def share_file(source: Path, target: Path) -> None:
    """Like ``link_or_copy``, but ``target`` outlasts the deletion of ``source``."""
    try:
        os.link(source.resolve(), target)
    except FileExistsError:
        raise
    except OSError:  # The file system has no hard links.
        shutil.copyfile(source, target)


def usable_path(path: Path) -> Path:
    """Return ``path``, in a form that Windows accepts if it is long."""
    return path if len(str(path)) < LONG_PATH_CHARS else unlimited_path(path)


def allocated_bytes(status: os.stat_result) -> int | None:
    """Return how much of a sparse file has been written, or None if the system does not say."""
    blocks: int | None = getattr(status, "st_blocks", None)
    return None if blocks is None else min(512 * blocks, status.st_size)


if sys.platform == "win32":
    import win32file

    from gossamer.common.system.win32_errors import as_os_error

    _seeking = threading.Lock()

    def sync(descriptor: int) -> None:
        os.fsync(descriptor)

    def sync_file(path: Path) -> None:
        with path.open("r+b") as file:  # Syncing needs write access.
            os.fsync(file.fileno())

    def _replace(source: Path, target: Path, durable: bool) -> None:
        flags = win32file.MOVEFILE_REPLACE_EXISTING | (win32file.MOVEFILE_WRITE_THROUGH if durable else 0)
        with as_os_error(source):
            win32file.MoveFileExW(str(source), str(target), flags)

    def unlimited_path(path: Path) -> Path:
        text = os.path.abspath(path)
        if text.startswith(("\\\\?\\", "\\\\.\\")):
            return Path(text)
        return Path("\\\\?\\UNC" + text[1:] if text.startswith("\\\\") else "\\\\?\\" + text)

    def read_at(descriptor: int, buffer: memoryview, offset: int) -> int:
        with _seeking, io.FileIO(descriptor, closefd=False) as file:
            file.seek(offset)
            return file.readinto(buffer) or 0

    def set_direct(descriptor: int, is_direct: bool) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    def bypass_cache(file: IO[bytes], size: int) -> None:
        # Opening a file without buffering discards its cached pages.
        sharing = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE
        how = win32file.OPEN_EXISTING, win32file.FILE_FLAG_NO_BUFFERING
        with as_os_error():
            win32file.CreateFileW(file.name, win32file.GENERIC_READ, sharing, None, *how, None).Close()

    def _link(source: Path, target: Path) -> None:
        try:
            os.link(source.resolve(), target)
        except OSError:  # It is on another drive. A symbolic link needs Developer Mode.
            target.symlink_to(source)
            target.stat()

    def exchange(first: Path, second: Path) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

else:
    import fcntl

    def sync(descriptor: int) -> None:
        """Flush an open file to stable storage. On macOS, ``os.fsync`` would leave the data in the drive's cache."""
        if (full_fsync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            with contextlib.suppress(OSError):  # Network file systems may not support it.
                fcntl.fcntl(descriptor, full_fsync)
                return
        os.fsync(descriptor)

    def sync_file(path: Path) -> None:
        with path.open("rb") as file:
            os.fsync(file.fileno())

    def _replace(source: Path, target: Path, durable: bool) -> None:
        source.replace(target)
        if durable:
            folder = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
            try:
                sync(folder)
            finally:
                os.close(folder)

    def unlimited_path(path: Path) -> Path:
        """Return ``path`` in a form below which paths may have any length."""
        return path

    def read_at(descriptor: int, buffer: memoryview, offset: int) -> int:
        """Read into ``buffer`` and return the count. Several threads may share the descriptor."""
        return os.preadv(descriptor, [buffer], offset)

    def set_direct(descriptor: int, is_direct: bool) -> None:
        """Turn ``DIRECT_WRITES`` on or off. Fails with EINVAL if the file system does not support them."""
        fcntl.fcntl(descriptor, fcntl.F_SETFL, DIRECT_WRITES if is_direct else 0)

    def bypass_cache(file: IO[bytes], size: int) -> None:
        """Make the next reads of the first ``size`` bytes of ``file`` come from the disk."""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file.fileno(), 0, size, os.POSIX_FADV_DONTNEED)
        elif hasattr(fcntl, "F_NOCACHE"):
            fcntl.fcntl(file.fileno(), fcntl.F_NOCACHE, 1)

    def _link(source: Path, target: Path) -> None:
        target.symlink_to(source)

    def exchange(first: Path, second: Path) -> None:
        """Swap two paths atomically, which the standard library cannot do."""
        libc = ctypes.CDLL(None, use_errno=True)
        if hasattr(libc, "renameat2"):
            failed = libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _EXCHANGE)
        elif hasattr(libc, "renamex_np"):
            failed = libc.renamex_np(bytes(first), bytes(second), _EXCHANGE)
        else:
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        if failed:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
