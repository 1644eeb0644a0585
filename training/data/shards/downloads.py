"""Keeps what has been downloaded of remote files: their heads and footers, and the ranges of an unfinished extent."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO

from gossamer.training.data.files.remote import open_ranges
from gossamer.training.data.read_report import ReadProgress
from gossamer.training.data.shards.json_arrays import HEAD_BYTES, json_access
from gossamer.training.data.shards.sources import SourceFile
from gossamer.training.data.shards.store import ShardStore

REQUEST_BYTES = 16 << 20
FOOTER_BYTES_MAX = 256 << 20
DIVIDED_FILES_MAX = 32
"""Only this many of the largest .json files are divided, because each costs a request before the first step."""


def with_divided_json(files: Sequence[SourceFile], store: ShardStore, bytes_min: int) -> list[SourceFile]:
    """Return ``files``, with those .json files above ``bytes_min`` marked that can be read in ranges."""
    large = [file for file in files if file.name.lower().endswith(".json") and file.size > bytes_min]
    divided = {}
    for file in sorted(large, key=lambda each: -each.size)[:DIVIDED_FILES_MAX]:
        divided[file] = dataclasses.replace(file, access=json_access(json_head(file, store)))
    return [divided.get(file, file) for file in files]


def json_head(file: SourceFile, store: ShardStore) -> bytes:
    return _cached(file, store, "head", partial(_read, file, 0, HEAD_BYTES)).read_bytes()


def parquet_footer(file: SourceFile, store: ShardStore) -> Path:
    """Return a copy of the end of a Parquet file, whose last 8 bytes hold the length of the metadata before them."""

    def download() -> bytes:
        tail = _read(file, max(0, file.size - 8), 8)
        length = int.from_bytes(tail[:4], "little")
        if length + 8 > min(file.size, FOOTER_BYTES_MAX):
            raise ValueError("it is not a Parquet file")
        return _read(file, file.size - 8 - length, length) + tail

    return _cached(file, store, "footer", download)


@contextlib.contextmanager
def open_download(
    file: SourceFile, size: int, store: ShardStore, progress: ReadProgress
) -> Iterator[BinaryIO]:
    """Open ``file`` to read about ``size`` bytes.

    If those take several requests, each is kept until the block succeeds. The same reads therefore resume after an
    outage or a restart.
    """
    kept: list[str] = []

    def read(start: int, count: int) -> bytes:
        if size <= REQUEST_BYTES:
            data = _read(file, start, count)
        else:
            path = _cached(file, store, f"{start}-{count}.range", partial(_read, file, start, count))
            kept.append(path.name)
            data = path.read_bytes()
        progress.add(len(data))
        return data

    with open_ranges(read, file.size) as stream:
        yield stream
    store.discard(kept)


def _cached(file: SourceFile, store: ShardStore, suffix: str, download: Callable[[], bytes]) -> Path:
    return store.file(f"{file.fingerprint[:16].hex()}.{suffix}", lambda path: path.write_bytes(download()))


def _read(file: SourceFile, start: int, size: int) -> bytes:
    with file.open() as stream:
        stream.seek(start)
        return stream.read(size)
