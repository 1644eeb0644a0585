"""Records that people have, as documents: .jsonl, .json, .csv, .tsv and .parquet files, packed or not.

Owns what a record is: the ``messages`` of a conversation, or ``prompt`` and ``completion``, or ``text``, looked for in
this order. Files are read as streams. A few broken records are left out and counted; a file with more of them is
refused by name and line, and one without the expected keys is told which it has.

Relies on: ``training.data.text_files`` for what is packed, and for encodings.
"""

from __future__ import annotations

import csv
import json
import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import chain, count, islice, zip_longest
from pathlib import Path
from typing import Any, Literal, NamedTuple, TextIO, TypeAlias

from gossamer.training.data.documents import Completion, Conversation, DataError, Document, Message, Text
from gossamer.training.data.encodings import BLOCK, DAMAGE, open_unpacked
from gossamer.training.data.read_report import Account, LeftOut, counted, shown
from gossamer.training.data.text_files import Found, TextFile, unreadable

RECORD_CHARACTERS_MAX = 64 << 20
BROKEN_SHARE = 10
"""A file is refused when more than one of so many records is broken."""
HEADER_ROWS_MAX = 10
"""Spreadsheets have titles above their header."""
KEYS_SHOWN = 12

PARQUET_ROWS = 256
ADDED = (".gz", ".zst", ".txt")
"""What may stand behind the suffix that tells a format: packers add one, and so do some editors."""
DELIMITERS = ",;\t|"
_BETWEEN = re.compile(r"[\s,]*")

KEYS = ("messages", "prompt", "completion", "text")

Record: TypeAlias = Mapping[str, Any]


class BrokenRecord(Exception):
    """Why a record cannot be learned from."""


class _NoRecords(Exception):
    """Why a file has no records at all; empty where its account says so."""


class _Place(NamedTuple):
    """A record, or why it cannot be read, and where it is."""

    where: str
    record: Record | BrokenRecord


class Records:
    """Files of records as documents, which may be read again and again."""

    def __init__(self, root: Path, files: list[Found]) -> None:
        self._root = root
        self._files = files
        self._known: dict[Path, TextFile | None] = {}

    def documents(self, account: Account) -> Iterator[Document]:
        """Every record that can be learned from. Raises DataError where there is none, and for a broken file."""
        reasons = []
        for file in self._files:
            try:
                yield from _documents(file, self._places(file, account), account)
                account.files += 1
            except _NoRecords as reason:
                if str(reason):
                    account.leave_out(LeftOut.NO_RECORDS, file.name)
                    reasons.append(f"{shown(file.name)} {reason}")
            except PermissionError:
                account.leave_out(LeftOut.CLOSED, file.name)
            except DAMAGE as error:
                raise unreadable(file.path, error) from error
        if not account.files:
            said = reasons[0] if reasons else account.left_out
            raise DataError(
                f"there are no records in {shown(self._root)}" + (f": {said}" if said else ""),
                why="a record has text, or messages, or prompt and completion",
                fix="name a .jsonl, .json, .csv, .tsv or .parquet file that has these, or a folder of such files",
            )

    def _places(self, file: Found, account: Account) -> Iterator[_Place]:
        """The records of a file, whatever its format."""
        kind = format_of(file.name)
        if kind is None:
            raise _NoRecords(f"is none of {', '.join(TEXT_FORMATS)} and .parquet")
        if kind == ".parquet":
            return _parquet(file)
        if file.path not in self._known:
            self._known[file.path] = TextFile.look(file, account)
        if (text := self._known[file.path]) is None:
            raise _NoRecords
        return TEXT_FORMATS[kind](text)


def format_of(name: str) -> str | None:
    """The suffix that says in which format of records a file is, or None."""
    suffixes = Path(name.lower()).suffixes
    while suffixes and suffixes[-1] in ADDED:
        suffixes.pop()
    return suffixes[-1] if suffixes and suffixes[-1] in (*TEXT_FORMATS, ".parquet") else None


def _documents(file: Found, places: Iterable[_Place], account: Account) -> Iterator[Document]:
    """The documents in a file. Raises _NoRecords where nothing in it is one."""
    used, broken, first = 0, 0, ""
    for where, record in places:
        try:
            if isinstance(record, BrokenRecord):
                raise record
            document = document_of(record)
        except BrokenRecord as reason:
            broken += 1
            first = first or f"{where}: {reason}"
            account.leave_out(LeftOut.BROKEN_RECORD, f"{file.name} {where}")
            continue
        if document is None:
            account.leave_out(LeftOut.EMPTY_RECORD, f"{file.name} {where}")
            continue
        used += 1
        account.documents += 1
        yield document
    if not used:
        raise _NoRecords(f"cannot be used, {first}" if first else "is empty")
    if broken * BROKEN_SHARE > used + broken:
        raise DataError(
            f"{counted(broken, 'record')} of {used + broken:,} in {shown(file.name)} cannot be used, {first}",
            why="so many are hardly a slip",
            fix="mend the file, or take these records out of it",
        )


def document_of(record: Record) -> Document | None:
    """What ``record`` says, or None where it is empty. Raises BrokenRecord."""
    messages, prompt, completion, text = (record.get(key) for key in KEYS)
    if messages is not None:
        return _conversation(messages)
    if prompt is not None and completion is not None:
        if isinstance(prompt, str) and isinstance(completion, str):
            return Completion(_sound(prompt), _sound(completion)) if completion else None
        return _conversation([*_listed(prompt, "user"), *_listed(completion, "assistant")])
    if isinstance(text, str):
        return Text(_sound(text)) if text.strip() else None
    if text is not None:
        raise BrokenRecord(f"its text is no string but {_kind(text)}")
    if completion is not None and "prompt" in record:
        raise BrokenRecord("its prompt is empty")
    if any(key in record for key in KEYS):
        return None
    raise BrokenRecord(f"it has neither text, nor messages, nor prompt and completion, but {_names(record)}")


def _conversation(messages: object) -> Conversation | None:
    if isinstance(messages, str):
        # As a table has them.
        try:
            messages = json.loads(messages)
        except (ValueError, RecursionError) as error:
            raise BrokenRecord("its messages are no JSON") from error
    if not isinstance(messages, list):
        raise BrokenRecord(f"its messages are no list but {_kind(messages)}")
    found = tuple(message for index, item in enumerate(messages) if (message := _message(item, index)))
    if not found:
        return None
    if all(message.role != "assistant" or not message.content for message in found):
        raise BrokenRecord("the assistant says nothing in it")
    return Conversation(found)


def _listed(value: object, role: str) -> list[Any]:
    """A prompt or a completion as messages."""
    if isinstance(value, str):
        return [{"role": role, "content": value}]
    if not isinstance(value, list):
        raise BrokenRecord(f"prompt and completion are text, or lists of messages, and not {_kind(value)}")
    return value


def _message(item: object, index: int) -> Message | None:
    """One turn; None where a system prompt is empty."""
    role = item.get("role") if isinstance(item, dict) else None
    if not isinstance(item, dict) or not isinstance(role, str):
        raise BrokenRecord(f"message {index + 1} has no role")
    content = item.get("content")
    if isinstance(content, list):
        parts = [part.get("text") if isinstance(part, dict) else part for part in content]
        if not all(isinstance(part, str) for part in parts):
            raise BrokenRecord(f"message {index + 1} has a part that is no text")
        content = "".join(map(str, parts))
    if content is None and role == "system":
        return None
    if not isinstance(content, str):
        raise BrokenRecord(f"message {index + 1} has no text as its content")
    return Message(_sound(role.strip().lower()), _sound(content))


def _sound(text: str) -> str:
    """``text`` without halves of surrogate pairs, which JSON can name and nothing can encode."""
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _names(record: Collection[str]) -> str:
    names = [shown(key) for key in islice(record, KEYS_SHOWN)]
    return (
        f"the keys {', '.join(names)}{' and more' if len(record) > KEYS_SHOWN else ''}"
        if names
        else "nothing"
    )


def _kind(value: object) -> str:
    kinds = {
        dict: "an object",
        list: "a list",
        int: "a number",
        float: "a number",
        bool: "true or false",
        str: "text",
    }
    return kinds.get(type(value), type(value).__name__)


# --- files ------------------------------------------------------------------------------------------------------------


def _json(file: TextFile) -> Iterator[_Place]:
    """One record a line, or a list of them."""
    with file.open() as stream:
        for number, line in enumerate(iter(lambda: stream.readline(RECORD_CHARACTERS_MAX), ""), start=1):
            if number == 1 and (line.lstrip()[:1] == "[" or line.strip() == "{"):
                yield from _values(line, stream, file)
                return
            if len(line) == RECORD_CHARACTERS_MAX:
                raise _torn(file, f"line {number} is longer than {RECORD_CHARACTERS_MAX:,} characters")
            if line.strip():
                yield _Place(f"line {number}", _parsed(line))


def _parsed(line: str) -> Record | BrokenRecord:
    try:
        record = json.loads(line)
    except (ValueError, RecursionError) as error:
        return BrokenRecord(f"no JSON ({_said(error)})")
    return record if isinstance(record, dict) else BrokenRecord(f"no object but {_kind(record)}")


def _said(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"{error.msg} at character {error.pos + 1:,}"
    return "nested too deeply"


def _values(held: str, stream: TextIO, file: TextFile) -> Iterator[_Place]:
    """The elements of a list, or objects that follow each other, of which ``held`` was read already."""
    decoder, place, number = json.JSONDecoder(), 0, 1
    if listed := held.lstrip().startswith("["):
        place = held.index("[") + 1
    while True:
        place = _BETWEEN.match(held, place).end()  # type: ignore[union-attr]
        if listed and held[place : place + 1] == "]":
            return
        try:
            record, place = decoder.raw_decode(held, place)
        except (ValueError, RecursionError) as error:
            # Perhaps the rest of it is still to be read: as much again, so that long records are not begun too often.
            held, place = held[place:], 0
            block = stream.read(max(BLOCK, len(held))) if len(held) < RECORD_CHARACTERS_MAX else ""
            if block:
                held += block
                continue
            if not held and not listed:
                return
            raise _torn(file, f"record {number} is no JSON ({_said(error)})") from error
        yield _Place(
            f"record {number}",
            record if isinstance(record, dict) else BrokenRecord(f"no object but {_kind(record)}"),
        )
        number += 1


def _table(file: TextFile) -> Iterator[_Place]:
    """The rows below the first one that has the expected names."""
    with file.open() as stream:
        head = list(islice(stream, HEADER_ROWS_MAX))
        csv.field_size_limit(sum(map(len, head)) + 1)  # With the wrong separator all of it may be one cell.
        delimiter, skipped, names = _header(head, file)
        csv.field_size_limit(RECORD_CHARACTERS_MAX)
        plain = delimiter == "\t" and not _is_quoted(file, names, skipped)
        quoting: Literal[0, 3] = csv.QUOTE_NONE if plain else csv.QUOTE_MINIMAL
        reader = csv.reader(chain(head, stream), delimiter=delimiter, quoting=quoting, strict=True)
        for row in count():
            line = reader.line_num + 1
            try:
                cells = next(reader)
            except StopIteration:
                return
            except csv.Error as error:
                if "unexpected end" in str(error) or "limit" in str(error):
                    raise _torn(
                        file, f"a quotation mark that opens in line {line} is never closed"
                    ) from error
                yield _Place(f"line {line}", BrokenRecord(str(error)))
                continue
            if row > skipped and any(cells):
                yield _Place(f"line {line}", _row(names, cells))


def _is_quoted(file: TextFile, names: list[str], skipped: int) -> bool:
    """Whether quotation marks enclose cells. Many programs that put tabs between columns write them as text only: each
    line is a row then, and taken as quotes they join rows, or are an error."""
    lines = 0
    with file.open() as stream:
        for line in filter(str.strip, islice(stream, skipped, None)):
            if line.count("\t") != len(names) - 1:
                return True
            lines += 1
    try:
        with file.open() as stream:
            rows = sum(map(any, islice(csv.reader(stream, delimiter="\t", strict=True), skipped, None)))
    except csv.Error:
        return False
    return len(names) == 1 or rows == lines


def _header(head: list[str], file: TextFile) -> tuple[str, int, list[str]]:
    """What separates columns, the number of the row with their names, and these. Raises _NoRecords without one."""
    delimiters = (
        sorted(DELIMITERS, key=lambda one: one != "\t") if format_of(file.path.name) == ".tsv" else DELIMITERS
    )
    tables = {delimiter: list(csv.reader(head, delimiter=delimiter)) for delimiter in delimiters}
    # Row by row: the text of a later one may look like names when it is taken apart at the wrong places.
    for number in range(HEADER_ROWS_MAX):
        for delimiter, rows in tables.items():
            names = [name.strip().lower() for name in rows[number]] if number < len(rows) else []
            if _expected(names):
                return delimiter, number, names
    found = max((rows[0] for rows in tables.values() if rows), key=len, default=[])
    raise _NoRecords(f"has {_names(found)}")


def _row(names: list[str], cells: list[str]) -> Record | BrokenRecord:
    if any(cells[len(names) :]):
        return BrokenRecord(
            f"it has {len(cells)} columns, the header {len(names)}: text with a separator in it needs quotation marks"
        )
    return {name: cell or None for name, cell in zip_longest(names, cells[: len(names)])}


def _parquet(file: Found) -> Iterator[_Place]:
    with ExitStack() as stack:
        source: Any = file.path
        if file.path.suffix.lower() in ADDED:
            source = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(stack.enter_context(open_unpacked(file.path, file.size)), source)
        # Loaded by those who have such files: it is large.
        import pyarrow.parquet

        try:
            table = stack.enter_context(pyarrow.parquet.ParquetFile(source))
        except ValueError as error:
            raise _NoRecords("is no Parquet file") from error
        names = table.schema_arrow.names
        if not _expected(names):
            raise _NoRecords(f"has {_names(names)}")
        rows = table.iter_batches(batch_size=PARQUET_ROWS, columns=[name for name in names if name in KEYS])
        records = chain.from_iterable(batch.to_pylist() for batch in rows)
        for number, record in enumerate(records, start=1):
            yield _Place(f"row {number}", record)


def _expected(names: Collection[str]) -> bool:
    return "text" in names or "messages" in names or ("prompt" in names and "completion" in names)


def _torn(file: TextFile, reason: str) -> DataError:
    return DataError(
        f"cannot read {shown(file.path.name)}: {reason}",
        why="nothing behind this place could be read",
        fix="mend the file there, or write it again",
    )


TEXT_FORMATS: dict[str, Callable[[TextFile], Iterator[_Place]]] = {
    ".jsonl": _json,
    ".ndjson": _json,
    ".json": _json,
    ".csv": _table,
    ".tsv": _table,
}
