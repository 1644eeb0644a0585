"""The Disk interface, implemented on one folder of the local file system.

No path can leave the folder. A write goes to a temporary file that is then renamed over the target. With
``sync``, the file is synced before the rename and the folder after it, so a power cut leaves either the old
or the new contents.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path, PurePosixPath

import trio

from gossamer.gossip.disk import PartReader
from gossamer.node.home.atomic_file import AtomicFile

_TEMPORARY_SUFFIX = ".part"
_Listing = list[tuple[str, int]]


class LocalDisk:
    """Files under ``root``, which is created with mode 0700. Implements gossip.disk.Disk."""

    def __init__(self, root: Path) -> None:
        self._root = root
        root.mkdir(mode=0o700, parents=True, exist_ok=True)

    async def read(self, path: str) -> bytes:
        return await trio.to_thread.run_sync(self._inside(path).read_bytes)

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
        parts = PurePosixPath(path).parts
        if not parts or any(part in ("..", "/") for part in parts):
            raise ValueError(f"{path!r} is not a path inside the disk")
        return self._root.joinpath(*parts)

    def _list(self, folder: str) -> _Listing:
        listing = []
        try:
            with os.scandir(self._inside(folder)) as entries:
                for entry in entries:
                    if entry.name.endswith(_TEMPORARY_SUFFIX):
                        _unlink(Path(entry.path))
                    elif entry.is_file(follow_symlinks=False):
                        listing.append((f"{folder}/{entry.name}", entry.stat().st_size))
        except FileNotFoundError:
            return []
        return sorted(listing)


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
        path.unlink(missing_ok=True)
