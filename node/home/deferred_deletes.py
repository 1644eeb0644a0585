"""Gives a disk with Windows' rules the behavior that the Disk interface promises.

Windows refuses to delete a file that is mapped or open. Such a file is hidden, and deleted by a later call. If the
process ends first, the file reappears, as a deleted file also may after a power cut.
"""

import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable

import trio

from gossamer.common.buffers import Data
from gossamer.common.system.files import FileInUse
from gossamer.gossip.disk import Disk, PartReader

_Listing = list[tuple[str, int]]


class DeferredDeletes:
    """Implements gossip.disk.Disk on a ``disk`` whose ``delete`` may raise FileInUse."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._deferred: dict[str, None] = {}
        self._retrying = trio.Lock()

    async def read(self, path: str) -> bytes:
        return await self._disk.read(self._existing(path))

    async def view(self, path: str) -> Data:
        return await self._disk.view(self._existing(path))

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        return await self._disk.read_part(self._existing(path), start, size)

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        async with self._writing(lambda deferred: deferred == path):
            await self._disk.write_atomic(path, data, sync=sync)
            self._deferred.pop(path, None)

    async def write_parts(self, folder: str, parts: PartReader, name: Callable[[], str]) -> None:
        async with self._writing(lambda deferred: deferred.startswith(f"{folder}/")):
            await self._disk.write_parts(folder, parts, name)
            self._deferred.pop(f"{folder}/{name()}", None)

    async def delete(self, *paths: str) -> None:
        try:
            await self._disk.delete(*paths)
        except FileInUse:
            self._deferred |= dict.fromkeys(paths)
        await self._retry()

    async def list(self, folder: str) -> _Listing:
        return [entry for entry in await self._disk.list(folder) if entry[0] not in self._deferred]

    def _existing(self, path: str) -> str:
        if path in self._deferred:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return path

    @contextlib.asynccontextmanager
    async def _writing(self, may_write: Callable[[str], bool]) -> AsyncIterator[None]:
        """Free what space can be freed. If the block may write a hidden file again, keep retries from deleting it."""
        await self._retry()
        async with self._retrying if any(map(may_write, self._deferred)) else contextlib.nullcontext():
            yield

    async def _retry(self) -> None:
        if not self._deferred or self._retrying.locked():
            return
        async with self._retrying:
            for path in [*self._deferred]:
                with contextlib.suppress(FileInUse):
                    await self._disk.delete(path)
                    self._deferred.pop(path, None)
