"""Data files that stay on a server and are read in ranges. The node supplies the function that downloads them."""

import io
from collections.abc import Callable, Sequence
from functools import partial
from time import sleep
from typing import BinaryIO, Literal, NamedTuple, cast

import msgspec

from gossamer.training.data.documents import DataError
from gossamer.training.data.read_report import log

RETRY_PAUSES_S = (1, 5, 15, 30, *[60] * 360)
"""A node waits out an outage of about six hours."""
COMMAND_RETRIES = 4
WITHHELD_PAUSE_S, WITHHELD_S_MAX = 15, 32 * 86_400
"""A command that plans or previews gives up after about a minute."""


class DataUnavailable(DataError):
    """The server does not answer. A retry may succeed."""

    settings = ()


class DataWithheld(DataError):
    """The user's traffic limit allows no download until it renews or is raised."""


def with_retries[T](work: Callable[[], T], *, retries: int | None = None) -> T:
    """Return the result of ``work``, and repeat it after a pause while it raises DataUnavailable."""
    if retries is None:
        work = partial(_once_allowed, work)
    for attempt, pause_s in enumerate(RETRY_PAUSES_S[:retries]):
        try:
            return work()
        except DataUnavailable as error:
            if attempt % 30 == 2:
                log.warning("waiting for data that cannot be downloaded now", why=error.why, fix=error.fix)
        sleep(pause_s)
    return work()


def _once_allowed[T](work: Callable[[], T]) -> T:
    """Wait out a traffic limit, which may take until the next billing day."""
    for attempt in range(WITHHELD_S_MAX // WITHHELD_PAUSE_S):
        try:
            return work()
        except DataWithheld as error:
            if not attempt:
                log.warning("waiting for the traffic limit", activity=True, why=error.why, fix=error.fix)
        sleep(WITHHELD_PAUSE_S)
    return work()


class RemoteFile(msgspec.Struct, frozen=True):
    split: Literal["train", "validation"]
    name: str
    size: int
    used: tuple[int, int]
    """The range of its bytes that the user's slice covers."""


class RemoteData(NamedTuple):
    digest: bytes
    """Identifies the content of the files, which never changes."""
    files: Sequence[RemoteFile]
    read: Callable[[str, int, int], bytes]
    """Takes a file's name, an offset and a size. Raises DataError."""

    def open(self, file: RemoteFile) -> BinaryIO:
        return open_ranges(partial(self.read, file.name), file.size)


def open_ranges(read: Callable[[int, int], bytes], size: int) -> BinaryIO:
    """Return a file in which every read is one call of ``read``, with an offset and a size."""
    return cast(BinaryIO, _RangeFile(read, size))


class _RangeFile(io.RawIOBase):
    def __init__(self, read: Callable[[int, int], bytes], size: int) -> None:
        self._read = read
        self._size = size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        left = self._size - self._position
        size = left if size < 0 else min(size, left)
        data = self._read(self._position, size) if size > 0 else b""
        self._position += len(data)
        return data
