"""A simulated disk with fault injection: in-memory files that outlive the processes using them.

The disk tracks what a process sees and what would survive a power cut. As on a real file system, a synced
write also makes the names in its folder durable, so earlier deletes stay deleted, but it does not sync the
contents of other files. Nothing becomes durable with time alone. Killing a process does not change the disk,
and a cancelled write leaves the old contents. Readers must detect corruption themselves.

With Windows' rules, a file cannot be deleted, or replaced by other contents, while a view of it exists. A virus scanner
keeps new files from being deleted for a while, and names must be valid on Windows and differ in more than case.
"""

import errno
import math
import random
import sys
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

import numpy as np
import trio

from gossamer.common.buffers import Data
from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.common.system.files import FileInUse
from gossamer.common.system.names import are_distinct, is_portable_path
from gossamer.gossip.disk import PartReader
from gossamer.node.estimates.storage_needs import AUTOMATIC_QUOTA_PER_VALUE, QUOTA_BYTES_MIN

_Listing = list[tuple[str, int]]
OperationHook = Callable[[int, str, str], None]
"""Called with (operation number, ``read`` | ``write`` | ``delete`` | ``list``, path). May cut the power."""

SCANNED_S = 90.0
"""How long the virus scanner holds a new file. It is far slower than a real one, so that nodes run into it."""
SCALED_FOLDERS = ("shards/", "checkpoints/", "best/", "branches/")
"""The files in these folders hold weights, so they count as large as those of the simulated model."""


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

    def __init__(
        self, *, capacity_bytes: int = 1 << 30, rng: random.Random | None = None, windows_rules: bool = False
    ) -> None:
        self.windows_rules = windows_rules
        self.scale = UNSCALED
        self.refused_deletes = 0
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
        self._flipped: set[str] = set()
        self._rng = rng or random.Random(0)
        self._folders: dict[str, _Folder] = {}
        self._used_bytes = 0
        self._free_at_s = -math.inf
        self._power_cuts = 0
        self._views: Counter[str] = Counter()
        self._scanned_until_s: dict[str, float] = {}

    def empty(self) -> SimDisk:
        """Return another folder on the same hardware."""
        disk = SimDisk(capacity_bytes=self.capacity_bytes, rng=self._rng, windows_rules=self.windows_rules)
        disk.scale, disk.operation_s, disk.bytes_per_s = self.scale, self.operation_s, self.bytes_per_s
        return disk

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    def size_of(self, path: str, data: Data) -> int:
        """Return the space that ``data`` takes as the file ``path``."""
        return self.scale.up(len(data)) if path.startswith(SCALED_FOLDERS) else len(data)

    async def read(self, path: str) -> bytes:
        return await self.read_part(path, 0, sys.maxsize)

    async def view(self, path: str) -> Data:
        data = await self.read(path)
        if not self.windows_rules:
            return data
        mapping = np.frombuffer(bytearray(data), np.uint8)
        self._views[path] += 1
        weakref.finalize(mapping, self._views.subtract, [path])
        return mapping.data

    def end_process(self) -> None:
        """Forget the views of a process that has ended. Its objects may be collected much later."""
        self._views = Counter()

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        files = self._folder(path).files
        available = max(0, self.size_of(path, files.get(path, b"")) - start)
        number = await self._begin("read", path, min(size, available))
        if path not in files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        part = files[path][start : start + size]
        await self._run_effect_hook(number, "read", path)
        return part

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        """Replace ``path``. Raises ENOSPC unless the new contents fit alongside the old ones."""
        size = self.size_of(path, data)
        number = await self._begin("write", path, size)
        if size > self.capacity_bytes - self._used_bytes:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        folder = self._folder(path)
        if self.windows_rules:
            self._check_windows_write(folder, path, data)
            self._scanned_until_s[path] = trio.current_time() + SCANNED_S
        self._used_bytes += size - self.size_of(path, folder.files.get(path, b""))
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
                if self.windows_rules:
                    self._check_windows_delete(path)
                self._used_bytes -= self.size_of(path, folder.files[path])
                folder.delete(path)
            await self._run_effect_hook(number, "delete", path)

    async def list(self, folder: str) -> _Listing:
        """Return the sorted (path, size) pairs of the files directly in ``folder``."""
        number = await self._begin("list", folder, 0)
        listing = [(path, self.size_of(path, data)) for path, data in self.files_in(folder).items()]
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
            self.size_of(*file) for folder in self._folders.values() for file in folder.files.items()
        )

    def flip_bit(self, path: str, byte: int, bit: int = 0) -> None:
        folder = self._folder(path)
        data = bytearray(folder.files[path])
        data[byte] ^= 1 << bit
        folder.files[path] = bytes(data)
        self.damaged.add(path)
        self._flipped.add(path)

    def has_flipped_bits(self) -> bool:
        """Return whether a file in which a bit was flipped has been neither replaced nor deleted."""
        paths = self._flipped & self.damaged
        return any(path in self.files_in(path.rpartition("/")[0]) for path in paths)

    def flip_random_bit(self, rng: random.Random) -> tuple[str, int] | None:
        """Flip a bit in a uniformly chosen file. Return its path and the byte offset, or None if none was flipped."""
        paths = sorted(
            path for folder in self._folders.values() for path, data in folder.files.items() if data
        )
        if not paths:
            return None
        path = rng.choice(paths)
        byte, bit = rng.randrange(len(self._folder(path).files[path])), rng.randrange(8)
        if path in (
            "blocked.json",
            "pause.json",
        ):  # A node would not start until its user has repaired these.
            return None
        self.flip_bit(path, byte, bit)
        return path, byte

    def files_in(self, folder: str) -> dict[str, bytes]:
        """Return the current files directly in ``folder``, sorted by path, without taking virtual time."""
        directory = self._folders.get(folder)
        return dict(sorted(directory.files.items())) if directory is not None else {}

    def peek(self, path: str) -> bytes | None:
        """Return the contents of an undamaged file, without taking virtual time."""
        directory = self._folders.get(path.rpartition("/")[0])
        return None if directory is None or path in self.damaged else directory.files.get(path)

    def is_unsynced(self, path: str) -> bool:
        """Return whether a power cut now could change the current state of ``path``."""
        directory = self._folders.get(path.rpartition("/")[0])
        return directory is not None and path in directory.unsynced

    def _check_windows_write(self, folder: _Folder, path: str, data: Data) -> None:
        if not is_portable_path(path) or not (path in folder.files or are_distinct([*folder.files, path])):
            raise OSError(errno.EINVAL, "The file name is not valid on Windows", path)
        if self._views[path] and folder.files.get(path, data) != data:
            raise FileInUse.at(path)

    def _check_windows_delete(self, path: str) -> None:
        if self._views[path] or trio.current_time() < self._scanned_until_s.get(path, -math.inf):
            self.refused_deletes += 1
            raise FileInUse.at(path)
        self._scanned_until_s.pop(path, None)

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


def real_disk_bytes(scale: Scale) -> int:
    """Return the capacity with which a node gets its production quota, which is half of a simulated disk."""
    return 2 * max(QUOTA_BYTES_MIN, AUTOMATIC_QUOTA_PER_VALUE * scale.model_values)


def _torn(data: bytes, rng: random.Random) -> bytes:
    """Return a torn write: a prefix of ``data``, possibly padded with zeros to full length."""
    written = rng.randrange(len(data))
    return data[:written] + (bytes(len(data) - written) if rng.random() < 0.5 else b"")
