"""A note that a node is starting in this home, for the seconds before it can answer on its control socket.

The starting process holds a lock on the note, so one that a killed process left behind is ignored.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path
from typing import IO

import msgspec

from gossamer.node.home.folder import Home

NOTE_BYTES_MAX = 4096


class Starting(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a node before it listens."""

    pid: int
    name: str
    doing: str
    began_unix_s: float
    peer: str = ""
    run_name: str = ""


class StartNote:
    """The note of this process. A home that cannot be written to gets none; starting the node will report why."""

    def __init__(self, home: Home) -> None:
        self._path = _path(home)
        self._file: IO[bytes] | None = None

    def write(self, starting: Starting) -> None:
        """Publish ``starting``, replacing what was published before."""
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
        """Withdraw the note."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                if os.path.samestat(self._path.stat(), os.fstat(self._file.fileno())):
                    self._path.unlink()
            self._file.close()
            self._file = None


def remove_start_note(home: Home) -> None:
    """The node in ``home`` answers for itself from now on."""
    with contextlib.suppress(OSError):
        _path(home).unlink()


def read_start_note(home: Home) -> Starting | None:
    """The note of a live process that is starting a node in ``home``, if there is one."""
    with contextlib.suppress(OSError, msgspec.MsgspecError), _path(home).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return msgspec.json.decode(file.read(NOTE_BYTES_MAX), type=Starting)
    return None


def _path(home: Home) -> Path:
    return home.state_folder / "starting.json"
