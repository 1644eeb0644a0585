"""Recognizes files by their content, in a time that does not grow with their size."""

from collections.abc import Sequence
from contextlib import suppress

from blake3 import blake3

from gossamer.training.data.files.text_files import DataFile

HASHED_BYTES = 64 << 20
"""Data up to this size is hashed whole. Of larger data, evenly spaced blocks of this size in all are hashed."""
BLOCK_BYTES = 64 << 10


def file_fingerprint(file: DataFile, total: int) -> bytes:
    """Hash one of several files that have ``total`` bytes together. An unreadable file counts only by its size."""
    digest = blake3(b"%d " % file.size)
    if file.size <= 0:  # Opening a pipe would block.
        return digest.digest()
    stride = BLOCK_BYTES * max(1, -(-total // HASHED_BYTES))
    with suppress(OSError), file.path.open("rb") as stream:
        for start in range(0, file.size, stride):
            stream.seek(start)
            digest.update(stream.read(min(BLOCK_BYTES, file.size - start)))
    return digest.digest()


def fingerprints(files: Sequence[DataFile]) -> list[bytes]:
    total = total_size(files)
    return [file_fingerprint(file, total) for file in files]


def content_of(files: Sequence[DataFile]) -> bytes:
    """Return a hash that does not depend on the files' names, places or times."""
    return blake3(b"".join(sorted(fingerprints(files)))).digest()


def total_size(files: Sequence[DataFile]) -> int:
    return sum(max(0, file.size) for file in files)
