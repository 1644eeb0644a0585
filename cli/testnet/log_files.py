"""Reads the logs of a testnet's nodes as they grow."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

READ_BYTES = 1 << 20


class LogReader:
    """With several files, a header precedes the text of each."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._offsets = dict.fromkeys(files, 0)
        self._last: Path | None = None

    def read_new(self) -> Iterator[bytes]:
        """Yield what has been written since the last call. A file that has shrunk is read from its start."""
        for path, offset in self._offsets.items():
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                file.seek(offset if offset <= path.stat().st_size else 0)
                while data := file.read(READ_BYTES):
                    yield self._header(path) + data
                self._offsets[path] = file.tell()

    def _header(self, path: Path) -> bytes:
        last, self._last = self._last, path
        if len(self._offsets) == 1 or last == path:
            return b""
        return (b"" if last is None else b"\n") + b"==> " + bytes(path) + b" <==\n"
