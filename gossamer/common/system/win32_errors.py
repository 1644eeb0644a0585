"""Converts the errors of pywin32, which are not OSErrors. Only Windows can import this module."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pywintypes


@contextlib.contextmanager
def as_os_error(path: Path | None = None) -> Iterator[None]:
    try:
        yield
    except pywintypes.error as error:
        # Python derives errno and the subclass, such as FileNotFoundError, from the last argument.
        raise OSError(0, error.strerror, path and str(path), error.winerror) from None
