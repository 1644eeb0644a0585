"""A folder of files that can be made again, of bounded size. Those that were used least recently are deleted."""

import contextlib
import errno
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from gossamer.common.errors import DiskFull
from gossamer.common.system.files import replace
from gossamer.training.data.files.notes import read_note

BYTES_MAX = 8 << 30
UNUSED_S_MAX = 14 * 86400
UNFINISHED, UNFINISHED_S_MAX = ".unfinished", 3600
MAKE_ROOM = ["free some space", "or choose another folder: --home PATH"]


class ShardStore:
    """Thread-safe. Several processes may share the folder, because each file appears at once.

    A file that the ``fallback`` folder already has is linked or copied instead of being made.
    """

    def __init__(self, folder: Path, fallback: Path | None = None) -> None:
        self.folder = folder
        self._fallback = fallback
        self._lock = threading.Lock()
        self._making: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        self._sizes: dict[str, int] = {}
        """In the order of their last use."""
        self._in_use: set[str] = set()
        folder.mkdir(parents=True, exist_ok=True)
        self._scan()

    def file(self, name: str, make: Callable[[Path], object]) -> Path:
        """Return a file, which ``make`` writes into an empty folder if it is missing. Raises DiskFull."""
        path = self.folder / name
        with self._lock:
            making = self._making.setdefault(name, threading.Lock())
        with making:
            try:
                os.utime(path)
            except FileNotFoundError:
                self._make(path, partial(self._reuse_or, make))
        with self._lock:
            self._sizes.pop(name, None)
            self._sizes[name] = path.stat().st_size
            self._in_use.add(name)
        return path

    def note[T](self, name: str, make: Callable[[Path], object], kind: type[T]) -> T:
        """Like ``file``, for one that ``make`` writes with ``encode_note``. A damaged one is made again."""
        if (value := read_note(path := self.file(name, make), kind)) is None:
            path.unlink(missing_ok=True)
            value = read_note(self.file(name, make), kind)
        assert value is not None, "a file that was just written must be readable"
        return value

    def has(self, name: str) -> bool:
        return any(folder and os.path.exists(folder / name) for folder in (self.folder, self._fallback))

    def discard(self, names: Iterable[str]) -> None:
        with self._lock:
            for name in names:
                self._sizes.pop(name, None)
                with contextlib.suppress(OSError):
                    (self.folder / name).unlink()

    def trim(self) -> None:
        """Shrink to the limit, or to half of the available space. Keep what was used since the last call."""
        with self._lock:
            total = sum(self._sizes.values())
            excess = total - min(BYTES_MAX, (total + shutil.disk_usage(self.folder).free) // 2)
            for name in [name for name in self._sizes if name not in self._in_use]:
                if excess <= 0:
                    break
                excess -= self._sizes.pop(name)
                with contextlib.suppress(OSError):
                    (self.folder / name).unlink()
            self._in_use.clear()

    def _reuse_or(self, make: Callable[[Path], object], target: Path) -> None:
        """A symbolic link would break when the other folder is trimmed."""
        if self._fallback is not None:
            for reuse in (os.link, shutil.copyfile):
                with contextlib.suppress(OSError):
                    reuse(self._fallback / target.name, target)
                    return
        make(target)

    def _make(self, path: Path, make: Callable[[Path], object]) -> None:
        try:
            with tempfile.TemporaryDirectory(
                UNFINISHED, dir=self.folder, ignore_cleanup_errors=True
            ) as scratch:
                make(unfinished := Path(scratch, path.name))
                with unfinished.open("ab") as file:
                    os.fsync(file.fileno())
                replace(unfinished, path)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            why = f"the part that is being read is cached in {self.folder}"
            raise DiskFull("not enough disk space for the data", why=why, fix=MAKE_ROOM) from error

    def _scan(self) -> None:
        found, now_s = [], time.time()  # noqa: TID251 - it is compared with the times of files
        for path in self.folder.iterdir():
            with contextlib.suppress(OSError):
                status = path.stat()
                if path.suffix == UNFINISHED:
                    if now_s - status.st_mtime > UNFINISHED_S_MAX:
                        shutil.rmtree(path)
                elif now_s - status.st_mtime > UNUSED_S_MAX:
                    path.unlink()
                else:
                    found.append((status.st_mtime_ns, path.name, status.st_size))
        self._sizes = {name: size for _, name, size in sorted(found)}
