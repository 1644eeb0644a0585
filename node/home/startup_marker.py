"""A marker file that shows that a node is starting, for the seconds before its control socket is up.

The starting process holds a lock on the file, so a marker left behind by a killed process is ignored.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path
from typing import IO

import msgspec

from gossamer.node.home.folder import Home

MARKER_BYTES_MAX = 4096


class StartupInfo(msgspec.Struct, frozen=True, kw_only=True):
    pid: int
    name: str
    doing: str
    began_unix_s: float
    peer: str = ""
    run_name: str = ""


class StartupMarker:
    """This process's marker. Write errors are ignored here, because starting the node reports them."""

    def __init__(self, home: Home) -> None:
        self._path = _path(home)
        self._file: IO[bytes] | None = None

    def write(self, starting: StartupInfo) -> None:
        partial = self._path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
            file = on_failure.enter_context(partial.open("wb", buffering=0))
            on_failure.callback(partial.unlink)
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(msgspec.json.encode(starting))
            partial.replace(self._path)
            on_failure.pop_all()
            if self._file is not None:
                self._file.close()
            self._file = file

    def close(self) -> None:
        """Remove the marker, unless another process has replaced it."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                if os.path.samestat(self._path.stat(), os.fstat(self._file.fileno())):
                    self._path.unlink()
            self._file.close()
            self._file = None


def remove_startup_marker(home: Home) -> None:
    with contextlib.suppress(OSError):
        _path(home).unlink()


def read_startup_marker(home: Home) -> StartupInfo | None:
    """Return the marker's contents if a live process is starting a node in ``home``."""
    with contextlib.suppress(OSError, msgspec.MsgspecError), _path(home).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return msgspec.json.decode(file.read(MARKER_BYTES_MAX), type=StartupInfo)
    return None


def _path(home: Home) -> Path:
    return home.state_folder / "starting.json"
