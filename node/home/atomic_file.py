"""Atomic file replacement: after a power cut, a file has either its old or its new contents.

Large writes that must be synced anyway use direct I/O if the file system supports it. Writing a merge result
through the page cache costs more CPU time than the merge itself and doubles its memory use.
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import numpy as np

from gossamer.common import fsync
from gossamer.common.buffers import REUSED_BYTES_MIN, Data, allocate_buffer

BLOCK_BYTES = 4096
"""Direct I/O requires whole blocks, written from block-aligned memory."""
WRITE_BYTES = 4 << 20
_DIRECT = getattr(os, "O_DIRECT", 0)


class AtomicFile:
    """A file that is written to ``temporary`` and then renamed. All methods raise OSError.

    With ``sync``, the file survives a power cut once it has been renamed.
    """

    def __init__(self, temporary: Path, *, sync: bool) -> None:
        temporary.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._temporary: Path | None = temporary
        self._descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
        self._sync = sync
        self._direct = sync and bool(_DIRECT)
        self._size = 0

    def append(self, data: Data) -> None:
        rest = memoryview(data)
        if self._direct and len(rest) >= REUSED_BYTES_MIN:
            start, head = self._size, -self._size % BLOCK_BYTES
            self._write(rest[:head])
            self._write_blocks(rest[head : len(rest) - (len(rest) - head) % BLOCK_BYTES])
            rest = rest[self._size - start :]
        self._write(rest)

    def _write_blocks(self, data: memoryview) -> None:
        """Write whole blocks with direct I/O. Stop early if the file system rejects it."""
        aligned = allocate_buffer(WRITE_BYTES)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, _DIRECT)
            for start in range(0, len(data), WRITE_BYTES):
                part = data[start : start + WRITE_BYTES]
                # numpy releases the GIL while it copies.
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

    def rename_to(self, target: Path) -> None:
        """Rename the file to ``target``, which must be in the same folder."""
        assert self._temporary is not None, "the file was already renamed"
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
        """Close the file and delete it unless it was renamed, so that a failed write does not keep the disk full."""
        try:
            os.close(self._descriptor)
        finally:
            if self._temporary is not None:
                self._temporary.unlink(missing_ok=True)
