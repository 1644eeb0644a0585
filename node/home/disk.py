"""The Disk interface, implemented on one folder of the local file system.

No path can leave the folder. A write goes to a temporary file that is then renamed over the target. With
``sync``, the file is synced before the rename and the folder after it, so a power cut leaves either the old
or the new contents.

Large writes that must be synced anyway use direct I/O if the file system supports it. Writing a merge result
through the page cache costs more CPU time than the merge itself and doubles its memory use.
"""

import errno
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import ClassVar

import numpy as np
import trio

from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN, REUSED_BYTES_MIN, Data, allocate_buffer, map_file
from gossamer.common.system import files
from gossamer.common.system.access import create_private_folder
from gossamer.common.system.names import stays_inside
from gossamer.gossip.disk import PartReader
from gossamer.node.home.deferred_deletes import DeferredDeletes

BLOCK_BYTES = 4096
"""Direct I/O requires whole blocks, written from block-aligned memory."""
DIRECT_BYTES_MIN = 1 << 18
WRITE_BYTES = 4 << 20
_TEMPORARY_SUFFIX = ".part"
_Listing = list[tuple[str, int]]


class LocalDisk(DeferredDeletes):
    """Files under ``root``, which is created as a private folder. Implements gossip.disk.Disk."""

    def __init__(self, root: Path) -> None:
        super().__init__(_Folder(root))


class _Folder:
    def __init__(self, root: Path) -> None:
        self._root = root
        create_private_folder(root)

    async def read(self, path: str) -> bytes:
        return await trio.to_thread.run_sync(self._inside(path).read_bytes)

    async def view(self, path: str) -> Data:
        return await trio.to_thread.run_sync(map_file, self._inside(path))

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        return await trio.to_thread.run_sync(_read_range, self._inside(path), start, size)

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        await trio.to_thread.run_sync(_replace, self._inside(path), data, sync)

    async def write_parts(self, folder: str, parts: PartReader, name: Callable[[], str]) -> None:
        """Write a file in parts, durably. Once started, the write is shielded from cancellation."""
        temporary = self._inside(f"{folder}/unnamed{_TEMPORARY_SUFFIX}")
        with (
            closing(await trio.to_thread.run_sync(partial(AtomicFile, temporary, sync=True))) as file,
            trio.CancelScope(shield=True),
        ):
            while part := await parts():
                await trio.to_thread.run_sync(file.append, part)
            await trio.to_thread.run_sync(file.rename_to, self._inside(f"{folder}/{name()}"))

    async def delete(self, *paths: str) -> None:
        await trio.to_thread.run_sync(_unlink, *map(self._inside, paths))

    async def list(self, folder: str) -> _Listing:
        """Return (path, size) for each file directly in ``folder``, and delete leftovers of interrupted writes."""
        return await trio.to_thread.run_sync(self._list, folder)

    def _inside(self, path: str) -> Path:
        if not stays_inside(path):
            raise ValueError(f"{path!r} is not a path inside the disk")
        return files.usable_path(self._root / path)

    def _list(self, folder: str) -> _Listing:
        listing = []
        try:
            with os.scandir(self._inside(folder)) as entries:
                for entry in entries:
                    if entry.name.endswith(_TEMPORARY_SUFFIX):
                        AtomicFile.delete_if_abandoned(files.usable_path(Path(entry.path)))
                    elif entry.is_file(follow_symlinks=False):
                        listing.append((f"{folder}/{entry.name}", entry.stat().st_size))
        except FileNotFoundError:
            return []
        return sorted(listing)


class AtomicFile:
    """A file written to ``temporary``, then renamed (durably, with ``sync``). All methods raise OSError."""

    _open: ClassVar[weakref.WeakSet[AtomicFile]] = weakref.WeakSet()
    _opening = threading.Lock()

    @classmethod
    def delete_if_abandoned(cls, temporary: Path) -> None:
        """Delete the leftover of an interrupted write, but not a file that this process is still writing."""
        with cls._opening, suppress(files.FileInUse):
            if all(file._temporary != temporary for file in cls._open):
                files.delete(temporary)

    def __init__(self, temporary: Path, *, sync: bool) -> None:
        temporary.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._temporary: Path | None = temporary
        with self._opening:
            self._descriptor = files.open_descriptor(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            self._open.add(self)
        self._sync = sync
        self._direct = sync and bool(files.DIRECT_WRITES)
        self._size = 0

    def append(self, data: Data) -> None:
        rest = memoryview(data)
        if self._direct and len(rest) >= DIRECT_BYTES_MIN:
            start, head = self._size, -self._size % BLOCK_BYTES
            self._write(rest[:head])
            self._write_blocks(rest[head : len(rest) - (len(rest) - head) % BLOCK_BYTES])
            rest = rest[self._size - start :]
        self._write(rest)

    def _write_blocks(self, data: memoryview) -> None:
        """Write whole blocks with direct I/O. Stop early if the file system rejects it."""
        is_aligned = np.asarray(data).ctypes.data % BLOCK_BYTES == 0
        aligned = None if is_aligned else allocate_buffer(min(max(len(data), REUSED_BYTES_MIN), WRITE_BYTES))
        try:
            files.set_direct(self._descriptor, True)
            for start in range(0, len(data), WRITE_BYTES):
                part = data[start : start + WRITE_BYTES]
                if aligned is not None:
                    # numpy releases the GIL while it copies.
                    np.copyto(np.asarray(aligned[: len(part)]), np.asarray(part))
                    part = aligned[: len(part)]
                self._write(part)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._direct = False
        files.set_direct(self._descriptor, False)

    def _write(self, data: memoryview) -> None:
        while data:
            count = os.write(self._descriptor, data)
            self._size += count
            data = data[count:]

    def rename_to(self, target: Path) -> None:
        """Rename the file to ``target``, which must be in the same folder."""
        assert self._temporary is not None, "the file was already renamed"
        if self._sync:
            files.sync(self._descriptor)
        self._close_descriptor()
        if not self._duplicates_mapped_file(self._temporary, target):
            files.replace(self._temporary, target, durable=self._sync)
            self._temporary = None
        elif self._sync:
            files.sync_file(target)

    def _duplicates_mapped_file(self, temporary: Path, target: Path) -> bool:
        """Windows cannot replace a mapped file. Large files are named by their hash, so it does not have to."""
        if files.CAN_RENAME_OPEN_FILES or self._size < MAPPED_FILE_BYTES_MIN:
            return False
        with suppress(OSError), temporary.open("rb") as new, target.open("rb") as old:
            while (block := new.read(WRITE_BYTES)) == old.read(WRITE_BYTES):
                if not block:
                    return True
        return False

    def _close_descriptor(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def close(self) -> None:
        """Close the file and delete it unless it was renamed, so that a failed write does not keep the disk full."""
        try:
            self._close_descriptor()
        finally:
            temporary, self._temporary = self._temporary, None
            if temporary is not None:
                with suppress(files.FileInUse):  # The next listing deletes it.
                    files.delete(temporary)


def _read_range(path: Path, start: int, size: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(start)
        return file.read(size)


def _replace(target: Path, data: bytes | memoryview, sync: bool) -> None:
    with closing(AtomicFile(target.with_name(target.name + _TEMPORARY_SUFFIX), sync=sync)) as file:
        file.append(data)
        file.rename_to(target)


def _unlink(*paths: Path) -> None:
    for path in paths:
        files.delete(path)
