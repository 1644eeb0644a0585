"""Small files with a checksum, in which a trainer notes facts about its data."""

from contextlib import suppress
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.private_file import write_atomically
from gossamer.training.data.documents import DataError
from gossamer.training.data.read_report import printable_name


def encode_note(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return blake3(data).digest() + data


def read_note[T](path: Path, kind: type[T]) -> T | None:
    """Return None if the file is missing or damaged."""
    with suppress(OSError, msgspec.DecodeError):
        data = path.read_bytes()
        if blake3(data[32:]).digest() == data[:32]:
            return msgspec.msgpack.decode(data[32:], type=kind)
    return None


def write_note(path: Path, value: object) -> None:
    """Replace the file at once. Raises DataError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, encode_note(value))
    except OSError as error:
        raise DataError(
            f"cannot write {printable_name(path)}: {error.strerror or error}",
            why="it records which data has been read or held out",
            fix="free some disk space there",
        ) from error
