"""Writes an export out of sight, and replaces its target atomically once it is complete and on disk.

The command line watches the temporary paths to show progress.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from gossamer.common.errors import GossamerError

STAGING = ".writing"
"""The subfolder of a folder export."""

_AT_FDCWD = -100
_EXCHANGE = 2
"""``RENAME_EXCHANGE`` on Linux, and ``RENAME_SWAP`` on macOS."""


class DiskFull(GossamerError):
    """The export does not fit on the disk."""


def disk_full(out: Path, detail: str) -> DiskFull:
    return DiskFull(
        f"not enough disk space for {out}: {detail}",
        why="an earlier export stays as it is until the new one is complete, so both must fit",
        fix=["free some space", "or choose another disk: gossamer export --out PATH"],
    )


def check_free_space(out: Path, needed: int) -> None:
    """Raise DiskFull unless ``needed`` bytes fit on the disk of the file or folder ``out``."""
    if needed > (free := shutil.disk_usage(out if out.is_dir() else out.parent).free):
        raise disk_full(out, f"{needed >> 20:,} MiB needed, {free >> 20:,} MiB free")


def partial_path(file: Path) -> Path:
    return file.with_name(f".{file.name}{STAGING}")


@contextlib.contextmanager
def replacing_file(out: Path) -> Iterator[Path]:
    """Yield an empty file that replaces ``out`` if the block succeeds. A link is replaced, not written through."""
    if out.exists() and not out.is_file():  # A pipe or a device must stay what it is.
        yield out
        return
    partial = partial_path(out)
    with _locked(partial, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, out):
        try:
            os.truncate(partial, 0)
            if not out.is_symlink():
                with contextlib.suppress(OSError):  # It is missing, or the file system has no permissions.
                    shutil.copymode(out, partial)
            yield partial
            _sync(partial)
            partial.replace(out)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise


@contextlib.contextmanager
def replacing_folder(folder: Path, is_outdated: Callable[[str], bool]) -> Iterator[Path]:
    """Yield an empty folder. If the block succeeds, its files replace those in ``folder`` that are outdated."""
    folder.mkdir(parents=True, exist_ok=True)
    staging = folder / STAGING
    with _locked(folder, os.O_RDONLY, folder):
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir()
        try:
            yield staging
            for file in staging.iterdir():
                _sync(file)
            _commit(folder.resolve(), is_outdated)
        finally:
            shutil.rmtree(staging, ignore_errors=True)


def _commit(folder: Path, is_outdated: Callable[[str], bool]) -> None:
    """Move the staged files in while a finished copy, made of hard links, stands in for ``folder``.

    The original is then swapped back, because it may be a working directory or be mounted in a container.
    """
    aside = partial_path(folder)
    shutil.rmtree(aside, ignore_errors=True)
    try:
        shutil.copytree(folder, aside, symlinks=True, copy_function=os.link)
        _move_in(aside, is_outdated)
        _exchange(folder, aside)
    except OSError:  # A mount point, a read-only parent, or a file system without these operations.
        _move_in(folder, is_outdated)
    else:
        _move_in(aside, is_outdated)
        _exchange(folder, aside)
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def _move_in(folder: Path, is_outdated: Callable[[str], bool]) -> None:
    staged = {file.name for file in (folder / STAGING).iterdir()}
    for name in staged:
        (folder / STAGING / name).replace(folder / name)
    for file in folder.iterdir():
        if file.name not in staged and file.is_file() and is_outdated(file.name):
            file.unlink()


def _exchange(first: Path, second: Path) -> None:
    """Swap two paths atomically, which the standard library cannot do. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    if hasattr(libc, "renameat2"):
        failed = libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _EXCHANGE)
    elif hasattr(libc, "renamex_np"):
        failed = libc.renamex_np(bytes(first), bytes(second), _EXCHANGE)
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if failed:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _sync(file: Path) -> None:
    with file.open("rb") as opened:
        os.fsync(opened.fileno())


@contextlib.contextmanager
def _locked(path: Path, flags: int, out: Path) -> Iterator[None]:
    descriptor = os.open(path, flags, 0o666)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise GossamerError(
                f"another export is writing {out}",
                why="a node finishes an export even if the command that requested it was interrupted",
                fix=["wait until it is complete", "or choose another path: gossamer export --out PATH"],
            ) from error
        except OSError:
            pass  # Some network file systems have no locks.
        yield
    finally:
        os.close(descriptor)
