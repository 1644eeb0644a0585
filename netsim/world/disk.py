"""A simulated disk with fault injection: in-memory files that outlive the processes using them.

The disk tracks what a process sees and what would survive a power cut. As on a real file system, a synced
write also makes the names in its folder durable, so earlier deletes stay deleted, but it does not sync the
contents of other files. Nothing becomes durable with time alone. Killing a process does not change the disk,
and a cancelled write leaves the old contents. Readers must detect corruption themselves.
"""

from __future__ import annotations

import errno
import math
import random
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

import trio

from gossamer.gossip.disk import PartReader

_Listing = list[tuple[str, int]]
OperationHook = Callable[[int, str, str], None]
"""Called with (operation number, ``read`` | ``write`` | ``delete`` | ``list``, path). May cut the power."""


class _NoRollback(Enum):
    """Marks a path whose previous state can no longer be restored by a power cut."""

    MARKER = 0


_Before = bytes | None | _NoRollback
"""The state that a power cut may roll an unsynced path back to. None means that the file is absent."""


@dataclass(slots=True)
class _Folder:
    """The files directly in one folder, keyed by full path."""

    files: dict[str, bytes] = field(default_factory=dict)
    """The contents that a process sees."""
    unsynced: dict[str, _Before] = field(default_factory=dict)
    """The last durable state of each unsynced path. Intermediate states are not tracked."""

    def write(self, path: str, data: bytes, *, sync: bool) -> None:
        before = self.files.get(path)
        self.files[path] = data
        if sync:
            self.unsynced.pop(path, None)
            if self.unsynced:
                self._sync_names()
        else:
            self._mark_unsynced(path, before)

    def delete(self, path: str) -> None:
        before = self.files.pop(path)
        self._mark_unsynced(path, before)
        if self.unsynced[path] is None:
            del self.unsynced[path]  # The file never reached the disk.

    def cut_power(self, rng: random.Random) -> set[str]:
        """Pick a random surviving state for each unsynced path and make it durable. Return the torn paths."""
        torn = set()
        for path, before in self.unsynced.items():
            now = self.files.pop(path, None)
            outcomes: list[bytes | None] = [now]
            if now:
                outcomes.append(_torn(now, rng))
            if not isinstance(before, _NoRollback):
                outcomes.append(before)
            chosen = rng.choice(outcomes)
            if chosen is not None:
                self.files[path] = chosen
                if chosen not in (now, before):
                    torn.add(path)
        self.unsynced.clear()
        return torn

    def _mark_unsynced(self, path: str, before: bytes | None) -> None:
        if self.unsynced.get(path, _NoRollback.MARKER) is _NoRollback.MARKER:
            self.unsynced[path] = before

    def _sync_names(self) -> None:
        self.unsynced = {path: _NoRollback.MARKER for path in self.unsynced if path in self.files}


class SimDisk:
    """One machine's disk. Implements ``gossip.disk.Disk``. ``rng`` decides what survives a power cut."""

    def __init__(self, *, capacity_bytes: int = 1 << 30, rng: random.Random | None = None) -> None:
        self.capacity_bytes = capacity_bytes
        """May be changed at any time. If it is below the space in use, all writes fail."""
        self.operation_s = 0.0
        """The duration of each operation. Operations run one at a time."""
        self.bytes_per_s = math.inf
        self.operations = 0
        """The number of reads, writes, deletes and listings started so far. Hooks receive this number."""
        self.on_operation: OperationHook | None = None
        """Called before an operation has any effect."""
        self.on_effect: OperationHook | None = None
        """Called after an operation takes effect and before it returns."""
        self.damaged: set[str] = set()
        """Paths corrupted by a fault: torn by a power cut, or with a flipped bit."""
        self._rng = rng or random.Random(0)
        self._folders: dict[str, _Folder] = {}
        self._used_bytes = 0
        self._free_at_s = -math.inf
        self._power_cuts = 0

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    async def read(self, path: str) -> bytes:
        return await self.read_part(path, 0, sys.maxsize)

    async def view(self, path: str) -> bytes:
        return await self.read(path)

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        files = self._folder(path).files
        number = await self._begin("read", path, len(files.get(path, b"")[start : start + size]))
        if path not in files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        part = files[path][start : start + size]
        await self._run_effect_hook(number, "read", path)
        return part

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        """Replace ``path``. Raises ENOSPC unless the new contents fit alongside the old ones."""
        number = await self._begin("write", path, len(data))
        if len(data) > self.capacity_bytes - self._used_bytes:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        folder = self._folder(path)
        self._used_bytes += len(data) - len(folder.files.get(path, b""))
        folder.write(path, bytes(data), sync=sync)
        if sync:  # otherwise a power cut may restore the damaged contents
            self.damaged.discard(path)
        await self._run_effect_hook(number, "write", path)

    async def write_parts(self, folder: str, parts: PartReader, name: Callable[[], str]) -> None:
        data = b""
        while part := await parts():
            data += part
        await self.write_atomic(f"{folder}/{name()}", data)

    async def delete(self, *paths: str) -> None:
        """Delete the existing ``paths`` one at a time, so that the power can fail in between."""
        for path in paths:
            number = await self._begin("delete", path, 0)
            folder = self._folder(path)
            if path in folder.files:
                self._used_bytes -= len(folder.files[path])
                folder.delete(path)
            await self._run_effect_hook(number, "delete", path)

    async def list(self, folder: str) -> _Listing:
        """Return the sorted (path, size) pairs of the files directly in ``folder``."""
        number = await self._begin("list", folder, 0)
        directory = self._folders.get(folder)
        listing = (
            [] if directory is None else sorted((path, len(data)) for path, data in directory.files.items())
        )
        await self._run_effect_hook(number, "list", folder)
        return listing

    def power_cut(self) -> None:
        """Roll back, keep or tear each unsynced file. The caller must end the machine's process.

        Deleted files may reappear, and operations in progress have no effect.
        """
        self._power_cuts += 1
        self._free_at_s = -math.inf
        for folder in self._folders.values():
            self.damaged |= folder.cut_power(self._rng)
        self._used_bytes = sum(
            len(data) for folder in self._folders.values() for data in folder.files.values()
        )

    def flip_bit(self, path: str, byte: int, bit: int = 0) -> None:
        folder = self._folder(path)
        data = bytearray(folder.files[path])
        data[byte] ^= 1 << bit
        folder.files[path] = bytes(data)
        self.damaged.add(path)

    def flip_random_bit(self, rng: random.Random) -> tuple[str, int] | None:
        """Flip a bit in a uniformly chosen file. Return its path and the byte offset, or None if the disk is empty."""
        paths = sorted(
            path for folder in self._folders.values() for path, data in folder.files.items() if data
        )
        if not paths:
            return None
        path = rng.choice(paths)
        byte = rng.randrange(len(self._folder(path).files[path]))
        self.flip_bit(path, byte, rng.randrange(8))
        return path, byte

    def files_in(self, folder: str) -> dict[str, bytes]:
        """Return the current files directly in ``folder``, sorted by path, without taking virtual time."""
        directory = self._folders.get(folder)
        return dict(sorted(directory.files.items())) if directory is not None else {}

    def is_unsynced(self, path: str) -> bool:
        """Return whether a power cut now could change the current state of ``path``."""
        directory = self._folders.get(path.rpartition("/")[0])
        return directory is not None and path in directory.unsynced

    def _folder(self, path: str) -> _Folder:
        name = path.rpartition("/")[0]
        folder = self._folders.get(name)
        if folder is None:
            folder = self._folders[name] = _Folder()
        return folder

    async def _begin(self, verb: str, path: str, size: int) -> int:
        """Count an operation, wait for its duration, and return its number."""
        self.operations += 1
        number, power_cuts = self.operations, self._power_cuts
        if self.on_operation is not None:
            self.on_operation(number, verb, path)
        if self.operation_s or self.bytes_per_s != math.inf:
            began_s = max(trio.current_time(), self._free_at_s)
            self._free_at_s = began_s + self.operation_s + size / self.bytes_per_s
            await trio.sleep_until(self._free_at_s)
        else:
            await trio.lowlevel.checkpoint()
        self._check_power(power_cuts, path)
        return number

    async def _run_effect_hook(self, number: int, verb: str, path: str) -> None:
        if self.on_effect is None:
            return
        power_cuts = self._power_cuts
        self.on_effect(number, verb, path)
        if power_cuts != self._power_cuts:
            await trio.lowlevel.checkpoint()
        self._check_power(power_cuts, path)

    def _check_power(self, power_cuts: int, path: str) -> None:
        # A process should not outlive a power cut. If a scenario lets it, its operations must have no effect.
        if power_cuts != self._power_cuts:
            raise OSError(errno.EIO, "the power was cut", path)


def _torn(data: bytes, rng: random.Random) -> bytes:
    """Return a torn write: a prefix of ``data``, possibly padded with zeros to full length."""
    written = rng.randrange(len(data))
    return data[:written] + (bytes(len(data) - written) if rng.random() < 0.5 else b"")
