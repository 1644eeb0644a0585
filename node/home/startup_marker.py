"""A marker file that shows that a node is starting, for the seconds before its control socket is up.

The starting process holds a lock on the file, so a marker left behind by a killed process is ignored. Windows
cannot replace a file that is held open, so there the reader looks for the process instead.
"""

import contextlib
import os
from pathlib import Path
from typing import IO

import msgspec

from gossamer.common.system import files, locks
from gossamer.common.system.processes import started_before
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
        self._written = b""

    def write(self, starting: StartupInfo) -> None:
        partial = self._path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
            on_failure.callback(partial.unlink, missing_ok=True)
            file = on_failure.enter_context(partial.open("wb", buffering=0))
            file.write(written := msgspec.json.encode(starting))
            if files.CAN_RENAME_OPEN_FILES:
                locks.wait_for_lock(file.fileno())
            else:
                file.close()
            files.replace(partial, self._path)
            on_failure.pop_all()
            if self._file is not None:
                self._file.close()
            self._file, self._written = file, written

    def close(self) -> None:
        """Remove the marker, unless another process has replaced it."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                if self._path.read_bytes() == self._written:
                    files.delete_when_free(self._path)
            self._file.close()
            self._file = None


def remove_startup_marker(home: Home) -> None:
    with contextlib.suppress(OSError):
        files.delete_when_free(_path(home))


def read_startup_marker(home: Home) -> StartupInfo | None:
    """Return the marker's contents if a live process is starting a node in ``home``."""
    with contextlib.suppress(OSError, msgspec.MsgspecError), _path(home).open("rb") as file:
        starting = msgspec.json.decode(file.read(MARKER_BYTES_MAX), type=StartupInfo)
        if files.CAN_RENAME_OPEN_FILES:
            return starting if locks.is_locked(file.fileno()) else None
        return starting if started_before(starting.pid, starting.began_unix_s) else None
    return None


def _path(home: Home) -> Path:
    return home.state_folder / "starting.json"
