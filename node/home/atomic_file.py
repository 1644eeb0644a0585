"""A file that gets its name once it is whole, so that a power cut leaves the old bytes or the new.

What is large and has to be synced anyway goes to the disk past the system's cache, where the file system allows it.
Through the cache it takes more of a processor than the merge that it is of, and as much memory again.
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import numpy as np

from gossamer.common import fsync
from gossamer.common.buffers import REUSED_BYTES_MIN, Data, buffer_of

BLOCK_BYTES = 4096
"""Past the cache only whole blocks are written, from memory that begins with one."""
WRITE_BYTES = 4 << 20
_DIRECT = getattr(os, "O_DIRECT", 0)


class NewFile:
    """Written under the name ``temporary``. ``sync``: whether it is to outlast a power cut. All raise OSError."""

    def __init__(self, temporary: Path, *, sync: bool) -> None:
        temporary.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._temporary: Path | None = temporary
        self._descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
        self._sync = sync
        self._direct = sync and bool(_DIRECT)
        self._size = 0

    def append(self, data: Data) -> None:
        """Write ``data`` after what is there."""
        rest = memoryview(data)
        if self._direct and len(rest) >= REUSED_BYTES_MIN:
            start, head = self._size, -self._size % BLOCK_BYTES
            self._write(rest[:head])
            self._write_blocks(rest[head : len(rest) - (len(rest) - head) % BLOCK_BYTES])
            rest = rest[self._size - start :]
        self._write(rest)

    def _write_blocks(self, data: memoryview) -> None:
        """Past the cache, as far as that is allowed."""
        aligned = buffer_of(WRITE_BYTES)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, _DIRECT)
            for start in range(0, len(data), WRITE_BYTES):
                part = data[start : start + WRITE_BYTES]
                # Other threads have the interpreter while numpy copies.
                np.copyto(np.asarray(aligned[: len(part)]), np.asarray(part))
                self._write(aligned[: len(part)])
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._direct = False
        fcntl.fcntl(self._descriptor, fcntl.F_SETFL, 0)

    def _write(self, data: memoryview) -> None:
        while data:
            count = os.write(self._descriptor, data)
            self._size += count
            data = data[count:]

    def become(self, target: Path) -> None:
        """Take the place of ``target``, which is in the same folder."""
        assert self._temporary is not None, "it has a name already"
        if self._sync:
            fsync.sync(self._descriptor)
        os.replace(self._temporary, target)
        self._temporary = None
        if self._sync:
            folder = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
            try:
                fsync.sync(folder)
            finally:
                os.close(folder)

    def close(self) -> None:
        """Without a name it is deleted: a full disk must not also keep the half-written file that filled it."""
        try:
            os.close(self._descriptor)
        finally:
            if self._temporary is not None:
                self._temporary.unlink(missing_ok=True)
