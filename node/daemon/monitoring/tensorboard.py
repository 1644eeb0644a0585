"""Appends scalars to a TensorBoard event file, without depending on TensorBoard.

The file is a sequence of TFRecords, each holding an ``Event`` protobuf. A run has a single file across restarts, to
which its node and a user's program both append.
"""

import errno
import functools
import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from filelock import FileLock
from google.protobuf import descriptor_pb2, message_factory
from google.protobuf.message import DecodeError

TENSORBOARD_FOLDER = "tensorboard"
FILE_NAME = "events.out.tfevents.gossamer"
FILE_VERSION = "brain.Event:2"
LOCK_S = 60.0
CHECKED_BYTES = 1 << 20
"""A crash damages only the end of the file, and checksums are slow."""

_LENGTH = struct.Struct("<Q")
_CHECKSUM = struct.Struct("<I")


class Scalar(NamedTuple):
    tag: str
    step: int
    value: float


class EventFile:
    """The event file in ``folder``. Methods block, and raise OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()
        self._path = self.folder / FILE_NAME
        self._lock = FileLock(self.folder / "lock", timeout=LOCK_S)

    @classmethod
    def of_run(cls, run_folder: Path) -> Self:
        return cls(run_folder / TENSORBOARD_FOLDER)

    def append(self, scalars: Sequence[Scalar], wall_time_s: float) -> None:
        if not scalars:
            return
        data = b"".join(
            _frame(
                _Event(
                    wall_time=wall_time_s, step=step, summary={"value": [{"tag": tag, "simple_value": value}]}
                )
            )
            for tag, step, value in scalars
        )
        self.folder.mkdir(mode=0o700, exist_ok=True)
        with self._lock, self._path.open("ab", buffering=0) as file:
            if not (size := file.tell()):
                data = _frame(_Event(wall_time=wall_time_s, file_version=FILE_VERSION)) + data
            if file.write(data) < len(data):
                file.truncate(size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def repair(self) -> dict[str, Scalar]:
        """Cut off a damaged end, at which TensorBoard would stop reading, and return the last point of each tag."""
        last, size = {}, 0
        if self._path.exists():
            with self._lock, self._path.open("r+b") as file:
                for event, end in _intact_events(file.read()):
                    last.update(
                        {e.tag: Scalar(e.tag, event.step, e.simple_value) for e in event.summary.value}
                    )
                    size = end
                file.truncate(size)
        return last


def _frame(event: Any) -> bytes:
    payload: bytes = event.SerializeToString()
    return _header(len(payload)) + payload + _masked_crc32c(payload)


@functools.lru_cache
def _header(length: int) -> bytes:
    return _LENGTH.pack(length) + _masked_crc32c(_LENGTH.pack(length))


def _intact_events(data: bytes) -> Iterator[tuple[Any, int]]:
    """Yield each event and its end offset, up to the first damaged record."""
    offset = 0
    while offset + _LENGTH.size <= len(data):
        (length,) = _LENGTH.unpack_from(data, offset)
        start = offset + _LENGTH.size + _CHECKSUM.size
        payload, end = data[start : start + length], start + length + _CHECKSUM.size
        is_recent = end > len(data) - CHECKED_BYTES
        if not data.startswith(_header(length), offset) or (
            is_recent and not data.startswith(_masked_crc32c(payload), start + length)
        ):
            return
        try:
            yield _Event.FromString(payload), (offset := end)
        except DecodeError:
            return


def _crc32c_of_byte(value: int) -> int:
    for _ in range(8):
        value = (value >> 1) ^ (0x82F63B78 if value & 1 else 0)
    return value


_CRC32C_TABLE = [_crc32c_of_byte(byte) for byte in range(256)]


def _masked_crc32c(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _CRC32C_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= 0xFFFFFFFF
    return _CHECKSUM.pack((((crc >> 15) | (crc << 17)) + 0xA282EAD8) & 0xFFFFFFFF)


def _event_class() -> Any:
    """Define the part of TensorBoard's ``Event`` message that scalars need."""
    field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="event.proto")
    value, summary, event = (file.message_type.add(name=name) for name in ("Value", "Summary", "Event"))
    value.field.add(name="tag", number=1, type=field.TYPE_STRING)
    value.field.add(name="simple_value", number=2, type=field.TYPE_FLOAT)
    summary.field.add(name="value", number=1, type_name="Value", label=field.LABEL_REPEATED)
    event.field.add(name="wall_time", number=1, type=field.TYPE_DOUBLE)
    event.field.add(name="step", number=2, type=field.TYPE_INT64)
    event.field.add(name="file_version", number=3, type=field.TYPE_STRING)
    event.field.add(name="summary", number=5, type_name="Summary")
    return message_factory.GetMessages([file])["Event"]


_Event = _event_class()
