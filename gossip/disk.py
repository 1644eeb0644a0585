"""The storage interface, implemented by ``node.home.disk`` and the simulator. Callers must verify content by hash."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from gossamer.common.buffers import Data

PartReader = Callable[[], Awaitable[Data]]
"""Returns the next part of a file, or no bytes at the end. A part is valid only until the next call."""


class Disk(Protocol):
    """Whole-file storage. Paths are relative, ``/``-separated, without ``..``. Errors are OSError."""

    async def read(self, path: str) -> bytes:
        """Return the content of ``path``. Raises FileNotFoundError."""

    async def view(self, path: str) -> Data:
        """Like ``read``, but a large file may be memory-mapped. The result outlives the file's deletion."""

    async def read_part(self, path: str, start: int, size: int) -> bytes:
        """Return up to ``size`` bytes of ``path`` from offset ``start``. Raises FileNotFoundError."""

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        """Replace ``path`` with ``data`` atomically: even after a crash, the file never mixes old and new bytes.

        With ``sync``, the file and its directory are synced, so the data survives power loss once this
        returns. Without it, a crash may leave the old bytes or none, which is acceptable for content that can
        be fetched again.
        """

    async def write_parts(self, folder: str, parts: PartReader, name: Callable[[], str]) -> None:
        """Stream a file into ``folder``, atomically and with ``sync``. ``name()`` is called after the last part.

        Only one such write per folder may run at a time.
        """

    async def delete(self, *paths: str) -> None:
        """Remove ``paths``, ignoring missing files."""

    async def list(self, folder: str) -> list[tuple[str, int]]:
        """Return (path, size) of each file directly in ``folder``, sorted by path. A missing folder is empty."""
