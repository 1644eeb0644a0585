"""Appends scalars to a TensorBoard event file, without depending on TensorBoard.

The file is a sequence of TFRecords, each holding an ``Event`` protobuf. A run has a single file across restarts.
Steps never decrease within a tag, so steps that are repeated after a crash are not written twice. The gap between
two points grows with the step, which keeps a run of a billion steps below 1 MB per tag.
"""

import math
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, message_factory

FILE_NAME = "events.out.tfevents.gossamer"
FILE_VERSION = "brain.Event:2"
GAP_DIVISOR = 1000
"""Two points of a tag are more than step / GAP_DIVISOR steps apart."""

_LENGTH = struct.Struct("<Q")
_CHECKSUM = struct.Struct("<I")


class Scalar(NamedTuple):
    tag: str
    step: int
    value: float


class EventFile:
    """The event file in ``folder``. Methods block, and raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME
        self._size: int | None = None
        """The bytes in complete records; None until the file has been read."""
        self._last: dict[str, Scalar] = {}

    def append(self, scalars: Sequence[Scalar], wall_time_s: float, *, final: bool = False) -> None:
        """Write those of ``scalars`` that are far enough past the last point of their tag.

        With ``final``, the last scalar of each tag needs no gap, so that every curve ends on its final value.
        """
        if self._size is None:
            self._size = self._scan()
        events, last = [], dict(self._last)
        endings = {scalar.tag: scalar for scalar in scalars} if final else {}
        for scalar in scalars:
            if _is_due(scalar, last.get(scalar.tag), ends_curve=endings.get(scalar.tag) is scalar):
                last[scalar.tag] = scalar
                summary = {"value": [{"tag": scalar.tag, "simple_value": scalar.value}]}
                events.append(_Event(wall_time=wall_time_s, step=scalar.step, summary=summary))
        if not events:
            return
        if not self._size:
            events.insert(0, _Event(wall_time=wall_time_s, file_version=FILE_VERSION))
        data = b"".join(_frame(event.SerializeToString()) for event in events)
        size, self._size = self._size, None  # If the write fails, the next one reads the file again.
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        with self._path.open("ab") as file:
            if file.tell() < size:
                return  # The file was deleted or cut short. The next write starts from what is left.
            file.truncate(size)  # TensorBoard stops reading at a torn record.
            file.write(data)
        self._size, self._last = size + len(data), last

    def _scan(self) -> int:
        """Find the last point of each tag, and return the size of the intact part of the file."""
        self._last, size = {}, 0
        for payload, end in _intact_records(self._path.read_bytes() if self._path.exists() else b""):
            event, size = _Event.FromString(payload), end
            for value in event.summary.value:
                self._last[value.tag] = Scalar(value.tag, event.step, value.simple_value)
        return size


def _is_due(scalar: Scalar, last: Scalar | None, *, ends_curve: bool) -> bool:
    if last is None or scalar.step > last.step + scalar.step // GAP_DIVISOR:
        return True
    # The file stores single precision.
    return (
        ends_curve and scalar.step >= last.step and not math.isclose(scalar.value, last.value, rel_tol=1e-6)
    )


def _frame(payload: bytes) -> bytes:
    length = _LENGTH.pack(len(payload))
    return length + _masked_crc32c(length) + payload + _masked_crc32c(payload)


def _intact_records(data: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield each record's payload and end offset, up to the first damaged record."""
    offset = 0
    while offset + _LENGTH.size <= len(data):
        start = offset + _LENGTH.size + _CHECKSUM.size
        payload = data[start : start + _LENGTH.unpack_from(data, offset)[0]]
        record = _frame(payload)
        if not data.startswith(record, offset):
            return
        offset += len(record)
        yield payload, offset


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
