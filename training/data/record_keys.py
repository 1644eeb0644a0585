"""Recognizes a record however its file is read: with any columns, as plain text, or under another name.

The privacy ledger holds two keys for each trained record: the hashes of its document and of all its values. A search
tries these, and also the hashes of long lines and values, which may be the whole text of a record.
"""

import csv
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import chain, islice, permutations
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import (
    ChatMessage,
    Completion,
    Conversation,
    DataError,
    Document,
    document_bytes,
)
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.text_files import DataFile, TextFile
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.parsing.record_tally import NoExamples
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.records import PreferenceData, Record, RecordReader
from gossamer.training.data.parsing.structured_files import (
    COLUMNAR_FORMATS,
    DELIMITERS,
    EXAMPLE_CHARACTERS_MAX,
    HEADER_ROWS_MAX,
    JSON_FORMATS,
    StructuredFiles,
    file_format,
    open_columnar,
    parse_line,
)
from gossamer.training.data.parsing.table_batches import ARROW_ROWS
from gossamer.training.data.read_report import ReadReport

DISTINCTIVE_CHARACTERS = 20
"""A shorter line or value, such as "yes", is in too many unrelated files."""
GUESSED_RECORDS, GUESSED_VALUES = 200, 8
"""Version 0.6 stored only the keys of documents, so pairs of values in a file's first records are tried too."""

_UNREADABLE = (NoExamples, DataError, csv.Error, *READ_ERRORS)


class RecordKeys(NamedTuple):
    stored: NDArray[np.uint64]
    """What the ledger remembers of a run's training records."""
    searched: Callable[[], NDArray[np.uint64]]
    """Returns these, and all others under which earlier runs may have stored them."""


def key_of(text: bytes) -> int:
    return int.from_bytes(blake3(text).digest(8), "big")


def keys_of_trained(files: Iterable[DataFile], columns: Columns, trained: set[int]) -> Iterator[int]:
    """Yield the key of all values of each record whose document has a key in ``trained``."""
    for file in files:
        for record, document in _read(file, columns):
            if document and key_of(document_bytes(document)) in trained:
                yield _key_of_values(_values(record))


def keys_to_search(file: DataFile, columns: Columns) -> Iterator[int]:
    """Yield every key under which the ledger may know a record of ``file``."""
    if (kind := file_format(file)) in COLUMNAR_FORMATS:
        yield from _keys_of_records(file, columns)
        yield from _keys_of_rows(_columnar_rows(file))
    elif text := TextFile.to_examine(file):
        with suppress(*READ_ERRORS):
            with text.open() as stream:
                head = list(islice(iter(lambda: stream.readline(1 << 20), ""), HEADER_ROWS_MAX * 2))
            if kind in JSON_FORMATS or "".join(head).lstrip().startswith(("{", "[")):
                yield from _keys_of_records(file._replace(detected_format=".json"), columns)
            if kind not in JSON_FORMATS:
                yield from _keys_of_lines(text)
                yield from _keys_of_table(file, text, _delimiters(head), columns)


def _keys_of_records(file: DataFile, columns: Columns) -> Iterator[int]:
    for reading in {columns, NO_COLUMNS}:
        for number, (record, document) in enumerate(_read(file, reading)):
            if document:
                yield key_of(document_bytes(document))
            yield from _keys_of_row(record, guesses=number < GUESSED_RECORDS)


def _keys_of_table(file: DataFile, text: TextFile, delimiters: str, columns: Columns) -> Iterator[int]:
    """The reader of records needs a header that it knows, so the rows are also read without it."""
    if kind := file_format(file) or (delimiters and ".csv"):
        yield from _keys_of_records(file._replace(detected_format=kind), columns)
    csv.field_size_limit(EXAMPLE_CHARACTERS_MAX)
    for delimiter in delimiters:
        with suppress(csv.Error), text.open() as stream:
            yield from _keys_of_rows(csv.reader(stream, delimiter=delimiter))


def _keys_of_lines(text: TextFile) -> Iterator[int]:
    with text.open() as stream:
        for line in map(str.strip, iter(lambda: stream.readline(EXAMPLE_CHARACTERS_MAX), "")):
            if len(line) >= DISTINCTIVE_CHARACTERS:
                yield key_of(line.encode())
            if line.startswith('{"') and not isinstance(record := parse_line(line), UnusableExample):
                yield from _keys_of_row(record, guesses=False)


def _keys_of_rows(rows: Iterable[object]) -> Iterator[int]:
    for number, row in enumerate(rows):
        yield from _keys_of_row(row, guesses=number < GUESSED_RECORDS)


def _keys_of_row(row: object, *, guesses: bool) -> Iterator[int]:
    if not (values := _values(row)):
        return
    yield _key_of_values(values)
    yield from (_key_of_values([value]) for value in values if len(value) >= DISTINCTIVE_CHARACTERS)
    for first, second in permutations(sorted(values, key=len)[-GUESSED_VALUES:], 2) if guesses else ():
        if len(first + second) >= DISTINCTIVE_CHARACTERS:
            turns = ChatMessage("user", first), ChatMessage("assistant", second)
            with suppress(UnicodeEncodeError):
                yield key_of(document_bytes(Completion(first, second)))
                yield key_of(document_bytes(Conversation(turns)))


def _key_of_values(values: list[str]) -> int:
    """Neither the names nor the order of the columns count."""
    return key_of("\0".join(sorted(values)).encode(errors="replace"))


def _values(record: object) -> list[str]:
    values, pending = [], [record]
    while pending:
        if isinstance(value := pending.pop(), dict):
            pending += value.values()
        elif isinstance(value, list | tuple):
            pending += value
        elif isinstance(value, str | int | float) and (text := str(value).strip()):
            values.append(text)
    return values


def _read(file: DataFile, columns: Columns) -> Iterator[tuple[object, Document | None]]:
    """Yield each record with all its values, and its document. The reader that trains reports any errors."""
    reader = RecordReader(columns, ReadReport())
    source = StructuredFiles(file.path, [], columns)
    whole = _columnar_rows(file) if file_format(file) in COLUMNAR_FORMATS else None
    with suppress(*_UNREADABLE), closing(source.examined_entries(file)) as entries:
        for _, record in entries:
            if not isinstance(record, UnusableExample):
                yield next(whole, record) if whole else record, _document(record, reader)


def _document(record: Record, reader: RecordReader) -> Document | None:
    try:
        return reader.document(record)
    except UnusableExample, PreferenceData:
        return None


def _columnar_rows(file: DataFile) -> Iterator[object]:
    """The reader of records leaves out the columns that it does not use."""
    with suppress(*_UNREADABLE), ExitStack() as stack:
        for batch in open_columnar(file, stack)[1]:
            parts = (batch.slice(start, ARROW_ROWS) for start in range(0, batch.num_rows, ARROW_ROWS))
            yield from chain.from_iterable(part.to_pylist() for part in parts)


def _delimiters(head: list[str]) -> str:
    """Return those that give at least half of the first rows the same number of cells."""
    csv.field_size_limit(EXAMPLE_CHARACTERS_MAX)
    found = ""
    for delimiter in DELIMITERS:
        with suppress(csv.Error):
            widths = Counter(map(len, filter(None, csv.reader(head, delimiter=delimiter))))
            if any(width > 1 and 2 * count >= widths.total() for width, count in widths.items()):
                found += delimiter
    return found
