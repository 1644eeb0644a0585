"""Deletes the partial files of interrupted downloads from the Hugging Face cache.

huggingface_hub gives each attempt its own file and never resumes it. It leaves that file behind if the process ends
while a thread is still downloading.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import filelock
import psutil


@contextlib.contextmanager
def without_partial_files(repository: Path) -> Iterator[None]:
    """Clean a repository's cache folder before and after a download. Other processes' downloads are left alone."""
    _delete_partial_files(repository)
    try:
        yield
    finally:
        _delete_partial_files(repository)


def _delete_partial_files(repository: Path) -> None:
    for file in repository.glob("blobs/*.*.incomplete"):
        with contextlib.suppress(OSError, psutil.Error):
            if not any(Path(each.path).name == file.name for each in psutil.Process().open_files()):
                _check_unlocked(
                    repository.parent / ".locks" / repository.name / f"{file.name.split('.')[0]}.lock"
                )
            file.unlink()


def _check_unlocked(lock: Path) -> None:
    """Raise OSError if a download holds ``lock``."""
    if lock.exists():
        with filelock.FileLock(lock, timeout=0):  # huggingface_hub uses the same library.
            pass
