"""Writes an export out of sight, and replaces its target atomically once it is complete and on disk.

The command line watches the temporary paths to show progress.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from gossamer.common.disk_space import require_space
from gossamer.common.errors import DiskFull, GossamerError
from gossamer.common.system import files, locks

STAGING = ".writing"
"""The subfolder of a folder export."""


_WHY_SPACE = "an earlier export stays as it is until the new one is complete, so both must fit"
_FIX_SPACE = ["free some space", "or choose another disk: gossamer export --out PATH"]


def disk_full(out: Path, detail: str) -> DiskFull:
    return DiskFull(f"not enough disk space for {out}: {detail}", why=_WHY_SPACE, fix=_FIX_SPACE)


def check_free_space(out: Path, needed: int) -> None:
    """Raise DiskFull unless ``needed`` bytes fit on the disk of the file or folder ``out``."""
    require_space(out, needed, str(out), why=_WHY_SPACE, fix=_FIX_SPACE)


def partial_path(file: Path) -> Path:
    return file.with_name(f".{file.name}{STAGING}")


@contextlib.contextmanager
def replacing_file(out: Path) -> Iterator[Path]:
    """Yield an empty file that replaces ``out`` if the block succeeds. A link is replaced, not written through."""
    if out.exists() and not out.is_file():  # A pipe or a device must stay what it is.
        yield out
        return
    partial = partial_path(out)
    with _locked(partial, out):
        try:
            partial.write_bytes(b"")
            if not out.is_symlink():
                with contextlib.suppress(OSError):  # It is missing, or the file system has no permissions.
                    shutil.copymode(out, partial)
            yield partial
            files.sync_file(partial)
            files.replace(partial, out)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise


@contextlib.contextmanager
def replacing_folder(folder: Path, is_outdated: Callable[[str], bool]) -> Iterator[Path]:
    """Yield an empty folder. If the block succeeds, its files replace those in ``folder`` that are outdated."""
    folder.mkdir(parents=True, exist_ok=True)
    staging = folder / STAGING
    with _locked(folder, folder):
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir()
        try:
            yield staging
            for file in staging.iterdir():
                files.sync_file(file)
            _commit(folder.resolve(), is_outdated)
        finally:
            shutil.rmtree(staging, ignore_errors=True)


def _commit(folder: Path, is_outdated: Callable[[str], bool]) -> None:
    """Move the staged files in while a finished copy, made of hard links, stands in for ``folder``.

    The original is then swapped back, because it may be a working directory or be mounted in a container.
    Windows cannot swap folders, so there the files are replaced one by one.
    """
    if not files.CAN_RENAME_OPEN_FILES:
        _move_in(folder, is_outdated)
        return
    aside = partial_path(folder)
    shutil.rmtree(aside, ignore_errors=True)
    try:
        shutil.copytree(folder, aside, symlinks=True, copy_function=os.link)
        _move_in(aside, is_outdated)
        files.exchange(folder, aside)
    except OSError:  # A mount point, a read-only parent, or a file system without these operations.
        _move_in(folder, is_outdated)
    else:
        _move_in(aside, is_outdated)
        files.exchange(folder, aside)
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def _move_in(folder: Path, is_outdated: Callable[[str], bool]) -> None:
    staged = {file.name for file in (folder / STAGING).iterdir()}
    for name in sorted(staged):  # The receipt, which is hidden, comes first.
        files.replace(folder / STAGING / name, folder / name)
    for file in folder.iterdir():
        if file.name not in staged and file.is_file() and is_outdated(file.name):
            files.delete_when_free(file)


@contextlib.contextmanager
def _locked(path: Path, out: Path) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(locks.holding(path))
        except BlockingIOError as error:
            raise GossamerError(
                f"another export is writing {out}",
                why="a node finishes an export even if the command that requested it was interrupted",
                fix=["wait until it is complete", "or choose another path: gossamer export --out PATH"],
            ) from error
        yield
