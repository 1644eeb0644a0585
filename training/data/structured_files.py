"""Reads examples from .jsonl, .json, .csv, .tsv and .parquet files, optionally compressed.

An example has ``messages``, or ``prompt`` and ``completion``, or ``text``, checked in that order. Files are
streamed. A few malformed examples are skipped and counted. A file with more is rejected with its name and the
first bad line, and the error for a file without the expected keys lists the keys it has.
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

from gossamer.training.data.documents import ChatMessage, Completion, Conversation, DataError, Document, Text
from gossamer.training.data.encodings import BLOCK, READ_ERRORS, open_decompressed
from gossamer.training.data.read_report import ReadReport, SkipReason, counted, printable_name
from gossamer.training.data.text_files import DataFile, FileSource, TextFile, unreadable

EXAMPLE_CHARACTERS_MAX = 64 << 20
BROKEN_SHARE = 10
"""A file is rejected if more than one in this many examples is malformed."""
HEADER_ROWS_MAX = 10
"""Spreadsheets may have title rows above the header."""
KEYS_SHOWN = 12

PARQUET_ROWS = 256
EXTRA_SUFFIXES = (".gz", ".zst", ".txt")
"""Suffixes that compressors and some editors append after the format's own."""
DELIMITERS = ",;\t|"
_BETWEEN = re.compile(r"[\s,]*")

KEYS = ("messages", "prompt", "completion", "text")

Example: TypeAlias = Mapping[str, Any]


class MalformedExample(Exception):
    """An example is malformed. The message says how."""


class _NoExamples(Exception):
    """A file has no usable examples. The message is empty if the reason is already in the report."""


class _Entry(NamedTuple):
    where: str
    example: Example | MalformedExample


class StructuredFiles(FileSource):
    def documents(self, report: ReadReport) -> Iterator[Document]:
        """Yield every usable example as a document. Raises DataError if there are none, or a file is malformed."""
        reasons = []
        for file in self._files:
            try:
                yield from _documents(file, self._entries(file, report), report)
                report.files += 1
            except _NoExamples as reason:
                if str(reason):
                    report.skip(SkipReason.NO_EXAMPLES, file.name)
                    reasons.append(f"{printable_name(file.name)} {reason}")
            except PermissionError:
                report.skip(SkipReason.UNREADABLE, file.name)
            except READ_ERRORS as error:
                raise unreadable(file.path, error) from error
        if not report.files:
            detail = reasons[0] if reasons else report.skipped
            raise DataError(
                f"there are no examples in {printable_name(self._root)}" + (f": {detail}" if detail else ""),
                why="an example needs the key text, or messages, or prompt and completion",
                fix="pass a .jsonl, .json, .csv, .tsv or .parquet file that has these, or a folder of such files",
            )

    def _entries(self, file: DataFile, report: ReadReport) -> Iterator[_Entry]:
        kind = format_of(file.name)
        if kind is None:
            raise _NoExamples(f"is not a {', '.join(TEXT_FORMATS)} or .parquet file")
        if kind == ".parquet":
            return _parquet(file)
        if (text := self._detect(file, report)) is None:
            raise _NoExamples
        return TEXT_FORMATS[kind](text)


def format_of(name: str) -> str | None:
    suffixes = Path(name.lower()).suffixes
    while suffixes and suffixes[-1] in EXTRA_SUFFIXES:
        suffixes.pop()
    return suffixes[-1] if suffixes and suffixes[-1] in (*TEXT_FORMATS, ".parquet") else None


def _documents(file: DataFile, entries: Iterable[_Entry], report: ReadReport) -> Iterator[Document]:
    used, broken, first = 0, 0, ""
    for where, example in entries:
        try:
            if isinstance(example, MalformedExample):
                raise example
            document = document_of(example)
        except MalformedExample as reason:
            broken += 1
            first = first or f"{where}: {reason}"
            report.skip(SkipReason.MALFORMED_EXAMPLE, f"{file.name} {where}")
            continue
        if document is None:
            report.skip(SkipReason.EMPTY_EXAMPLE, f"{file.name} {where}")
            continue
        used += 1
        report.documents += 1
        yield document
    if not used:
        raise _NoExamples(f"cannot be used, {first}" if first else "is empty")
    if broken * BROKEN_SHARE > used + broken:
        raise DataError(
            f"{counted(broken, 'example')} of {used + broken:,} in {printable_name(file.name)} cannot be used, {first}",
            why="that many errors suggest a problem with the whole file",
            fix="repair the file, or remove those examples",
        )


def document_of(example: Example) -> Document | None:
    """Convert an example to a document, or None if it is empty. Raises MalformedExample."""
    messages, prompt, completion, text = (example.get(key) for key in KEYS)
    if messages is not None:
        return _conversation(messages)
    if prompt is not None and completion is not None:
        if isinstance(prompt, str) and isinstance(completion, str):
            return Completion(_encodable(prompt), _encodable(completion)) if completion else None
        return _conversation([*_listed(prompt, "user"), *_listed(completion, "assistant")])
    if isinstance(text, str):
        return Text(_encodable(text)) if text.strip() else None
    if text is not None:
        raise MalformedExample(f"its text is {_kind(text)}, not a string")
    if completion is not None and "prompt" in example:
        raise MalformedExample("its prompt is empty")
    if any(key in example for key in KEYS):
        return None
    raise MalformedExample(f"it needs text, messages, or prompt and completion, but has {_names(example)}")


def _conversation(messages: object) -> Conversation | None:
    if isinstance(messages, str):
        # Tables store messages as JSON text.
        try:
            messages = json.loads(messages)
        except (ValueError, RecursionError) as error:
            raise MalformedExample("its messages are not JSON") from error
    if not isinstance(messages, list):
        raise MalformedExample(f"its messages are {_kind(messages)}, not a list")
    parsed = tuple(message for index, item in enumerate(messages) if (message := _message(item, index)))
    if not parsed:
        return None
    if all(message.role != "assistant" or not message.content for message in parsed):
        raise MalformedExample("it has no assistant message")
    return Conversation(parsed)


def _listed(value: object, role: str) -> list[Any]:
    if isinstance(value, str):
        return [{"role": role, "content": value}]
    if not isinstance(value, list):
        raise MalformedExample(f"prompt and completion must be text or lists of messages, not {_kind(value)}")
    return value


def _message(item: object, index: int) -> ChatMessage | None:
    role = item.get("role") if isinstance(item, dict) else None
    if not isinstance(item, dict) or not isinstance(role, str):
        raise MalformedExample(f"message {index + 1} has no role")
    content = item.get("content")
    if isinstance(content, list):
        parts = [part.get("text") if isinstance(part, dict) else part for part in content]
        if not all(isinstance(part, str) for part in parts):
            raise MalformedExample(f"message {index + 1} has a part that is not text")
        content = "".join(map(str, parts))
    if content is None and role == "system":
        return None
    if not isinstance(content, str):
        raise MalformedExample(f"message {index + 1} has no text content")
    return ChatMessage(_encodable(role.strip().lower()), _encodable(content))


def _encodable(text: str) -> str:
    """Replace lone surrogates, which JSON can express but UTF-8 cannot encode."""
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _names(example: Collection[str]) -> str:
    names = [printable_name(key) for key in islice(example, KEYS_SHOWN)]
    if not names:
        return "nothing"
    return f"the keys {', '.join(names)}{' and more' if len(example) > KEYS_SHOWN else ''}"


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


def _json(file: TextFile) -> Iterator[_Entry]:
    with file.open() as stream:
        for number, line in enumerate(iter(lambda: stream.readline(EXAMPLE_CHARACTERS_MAX), ""), start=1):
            if number == 1 and (line.lstrip()[:1] == "[" or line.strip() == "{"):
                yield from _values(line, stream, file)
                return
            if len(line) == EXAMPLE_CHARACTERS_MAX:
                raise _unparsable(file, f"line {number} is longer than {EXAMPLE_CHARACTERS_MAX:,} characters")
            if line.strip():
                yield _Entry(f"line {number}", _parsed(line))


def _parsed(line: str) -> Example | MalformedExample:
    try:
        example = json.loads(line)
    except (ValueError, RecursionError) as error:
        return MalformedExample(f"not JSON ({_describe(error)})")
    return _as_example(example)


def _as_example(value: object) -> Example | MalformedExample:
    return value if isinstance(value, dict) else MalformedExample(f"{_kind(value)}, not an object")


def _describe(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"{error.msg} at character {error.pos + 1:,}"
    return "nested too deeply"


def _values(buffered: str, stream: TextIO, file: TextFile) -> Iterator[_Entry]:
    """Stream the elements of a JSON array, or consecutive objects. ``buffered`` has already been read."""
    decoder, offset, number = json.JSONDecoder(), 0, 1
    if listed := buffered.lstrip().startswith("["):
        offset = buffered.index("[") + 1
    while True:
        offset = _BETWEEN.match(buffered, offset).end()  # type: ignore[union-attr]
        if listed and buffered[offset : offset + 1] == "]":
            return
        try:
            example, offset = decoder.raw_decode(buffered, offset)
        except (ValueError, RecursionError) as error:
            # The value may be incomplete. Double the buffer, so that a long example is not reparsed too often.
            buffered, offset = buffered[offset:], 0
            block = stream.read(max(BLOCK, len(buffered))) if len(buffered) < EXAMPLE_CHARACTERS_MAX else ""
            if block:
                buffered += block
                continue
            if not buffered and not listed:
                return
            raise _unparsable(file, f"example {number} is not JSON ({_describe(error)})") from error
        yield _Entry(f"example {number}", _as_example(example))
        number += 1


def _table(file: TextFile) -> Iterator[_Entry]:
    """Parse the CSV or TSV rows below the first row that has the expected column names."""
    with file.open() as stream:
        head = list(islice(stream, HEADER_ROWS_MAX))
        csv.field_size_limit(sum(map(len, head)) + 1)  # With the wrong delimiter, it may all be one cell.
        delimiter, skipped, names = _header(head, file)
        csv.field_size_limit(EXAMPLE_CHARACTERS_MAX)
        unquoted = delimiter == "\t" and not _is_quoted(file, names, skipped)
        quoting: Literal[0, 3] = csv.QUOTE_NONE if unquoted else csv.QUOTE_MINIMAL
        reader = csv.reader(chain(head, stream), delimiter=delimiter, quoting=quoting, strict=True)
        for row in count():
            line = reader.line_num + 1
            try:
                cells = next(reader)
            except StopIteration:
                return
            except csv.Error as error:
                if "unexpected end" in str(error) or "limit" in str(error):
                    raise _unparsable(
                        file, f"a quotation mark that opens in line {line} is never closed"
                    ) from error
                yield _Entry(f"line {line}", MalformedExample(str(error)))
                continue
            if row > skipped and any(cells):
                yield _Entry(f"line {line}", _row(names, cells))


def _is_quoted(file: TextFile, names: list[str], skipped: int) -> bool:
    """Return whether quotation marks in a TSV file delimit cells.

    Many programs write TSV without quoting, one row per line. Treating their quotation marks as delimiters
    would join rows or fail.
    """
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
    """Return the delimiter, the header's row number and the column names. Raises _NoExamples if there is no header."""
    delimiters = list(DELIMITERS)
    if format_of(file.path.name) == ".tsv":
        delimiters.sort(key=lambda delimiter: delimiter != "\t")
    tables = {delimiter: list(csv.reader(head, delimiter=delimiter)) for delimiter in delimiters}
    # Try earlier rows first: a data row split at the wrong delimiter may look like a header.
    for number in range(HEADER_ROWS_MAX):
        for delimiter, rows in tables.items():
            names = [name.strip().lower() for name in rows[number]] if number < len(rows) else []
            if _has_expected_keys(names):
                return delimiter, number, names
    columns = max((rows[0] for rows in tables.values() if rows), key=len, default=[])
    raise _NoExamples(f"has {_names(columns)}")


def _row(names: list[str], cells: list[str]) -> Example | MalformedExample:
    if any(cells[len(names) :]):
        return MalformedExample(
            f"it has {len(cells)} columns but the header has {len(names)}: quote text that contains the separator"
        )
    return {name: cell or None for name, cell in zip_longest(names, cells[: len(names)])}


def _parquet(file: DataFile) -> Iterator[_Entry]:
    with ExitStack() as stack:
        source: Any = file.path
        if file.path.suffix.lower() in EXTRA_SUFFIXES:
            source = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(stack.enter_context(open_decompressed(file.path, file.size)), source)
        import pyarrow.parquet  # Imported lazily because it is large.

        try:
            table = stack.enter_context(pyarrow.parquet.ParquetFile(source))
        except ValueError as error:
            raise _NoExamples("is not a Parquet file") from error
        names = table.schema_arrow.names
        if not _has_expected_keys(names):
            raise _NoExamples(f"has {_names(names)}")
        rows = table.iter_batches(batch_size=PARQUET_ROWS, columns=[name for name in names if name in KEYS])
        examples = chain.from_iterable(batch.to_pylist() for batch in rows)
        for number, example in enumerate(examples, start=1):
            yield _Entry(f"row {number}", example)


def _has_expected_keys(names: Collection[str]) -> bool:
    return "text" in names or "messages" in names or ("prompt" in names and "completion" in names)


def _unparsable(file: TextFile, reason: str) -> DataError:
    return DataError(
        f"cannot read {printable_name(file.path.name)}: {reason}",
        why="the rest of the file cannot be parsed",
        fix="repair the file at that position, or write it again",
    )


TEXT_FORMATS: dict[str, Callable[[TextFile], Iterator[_Entry]]] = {
    ".jsonl": _json,
    ".ndjson": _json,
    ".json": _json,
    ".csv": _table,
    ".tsv": _table,
}
