"""Reads records from .jsonl, .json, .csv, .tsv, .parquet and .arrow files, optionally compressed.

Files are streamed. A few malformed examples are skipped and counted. A file with more is rejected with its name
and the first bad line, and the error for a file in no known format lists the keys it has.
"""

import csv
import json
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import lru_cache
from itertools import count, islice, zip_longest
from pathlib import Path
from typing import Any, BinaryIO, Literal, NamedTuple, TextIO

from gossamer.common.errors import Fix
from gossamer.training.data.documents import Completion, Conversation, DataError, Document, Text
from gossamer.training.data.files.encodings import (
    BLOCK,
    READ_ERRORS,
    is_compressed,
    open_decompressed,
    uncompressed_name,
)
from gossamer.training.data.files.folder_walk import REMEMBERED_FILES
from gossamer.training.data.files.text_files import (
    DataFile,
    FileSource,
    TextFile,
    unreadable,
)
from gossamer.training.data.parsing.chat_exports import as_chat_export
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.parsing.messages import is_message
from gossamer.training.data.parsing.record_formats import Layout, layout_of
from gossamer.training.data.parsing.record_tally import Entry, NoExamples, RecordTally
from gossamer.training.data.parsing.record_values import (
    UnusableExample,
    advice_for_unknown,
    describe_keys,
    describe_type,
)
from gossamer.training.data.parsing.records import ComparedAnswers, PreferenceData, Record, RecordReader
from gossamer.training.data.parsing.table_batches import ARROW_ROWS, arrow_batches, parquet_batches
from gossamer.training.data.read_report import (
    ReadProgress,
    ReadReport,
    SkipReason,
    printable_name,
)

EXAMPLE_CHARACTERS_MAX = 64 << 20
TOKEN_BYTES_MAX = 16
"""An error this close to the end of the buffer may be a literal, a number or an escape that is cut off."""
HEADER_ROWS_MAX = 10
"""Spreadsheets may have title rows above the header."""
PROBE_BYTES, PROBE_RECORDS = 1 << 20, 20
"""How much of a file is read to tell whether it holds records."""
MISNAMED_PROBE_BYTES = 64 << 10

JSON_FORMATS = (".jsonl", ".ndjson", ".json")
TEXT_FORMATS = (*JSON_FORMATS, ".csv", ".tsv")
COLUMNAR_FORMATS = (".parquet", ".arrow")
FORMATS = (*TEXT_FORMATS, *COLUMNAR_FORMATS)
EXTRA_SUFFIXES = (".gz", ".zst", ".txt")
"""Suffixes that compressors and some editors append after the format's own."""
DELIMITERS = ",;\t|"
WRAPPER_KEYS = ("data", "train", "examples", "records", "rows", "items", "instances", "samples")
"""Keys under which one JSON object may hold all the records."""
EXPORT_AGAIN = "export such examples as JSON Lines or CSV in UTF-8"
_OPEN_WRAPPER = re.compile(rf'"({"|".join(WRAPPER_KEYS)})"\s*:\s*(\[|$)')
_BETWEEN = re.compile(r"[\s,]*")

type _Entries = "Generator[Entry]"
type _IsRow = Callable[[list[str]], bool]
type _LayoutOf = Callable[[Iterable[str]], Layout]


class StructuredFiles(FileSource):
    def __init__(self, root: Path, files: list[DataFile], columns: Columns = NO_COLUMNS) -> None:
        super().__init__(root, files)
        self._columns = columns
        self._left_out: DataError | None = None
        """The most helpful of the reasons for which files were left out."""

    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]:
        """Yield every usable example as a document.

        Raises DataError if a file is malformed, or if there are no examples and they are ``required``.
        """
        records = RecordReader(self._columns, report)
        files_before = report.files
        yield from self.convert(records, report)
        self._check_decoded()
        records.finish()
        if required and report.files == files_before:
            raise self.why_empty(report)

    def convert(self, records: RecordReader, report: ReadReport) -> Iterator[Document]:
        """Like ``documents``, without the checks that concern all files together."""
        for file in self.files:
            documents_before = report.documents
            try:
                yield from _documents(file, self.entries(file, report), records, report)
                report.files += 1
            except NoExamples as reason:
                if str(reason):
                    report.skip(SkipReason.NO_EXAMPLES, file.name)
                    if not self._left_out and (file_format(file) or len(self.files) == 1):
                        self._left_out = self.no_examples(file.name, reason)
            except ComparedAnswers as error:
                if report.documents > documents_before:
                    raise
                report.skip(SkipReason.PREFERENCES, file.name)
                self._left_out = error
            except PermissionError:
                report.skip(SkipReason.UNREADABLE, file.name)
            except READ_ERRORS as error:
                raise unreadable(file.path, error) from error

    def why_empty(self, report: ReadReport) -> DataError:
        return self._left_out or self._no_examples(report.skipped, "")

    def no_examples(self, name: str, reason: NoExamples) -> DataError:
        fix = reason.fix or (EXPORT_AGAIN if format_of(name) else "")
        return self._no_examples(f"{printable_name(name)} {reason}", fix)

    def holds_records(self, file: DataFile) -> bool:
        """Return whether ``file`` begins with records in a known format. Reads only its beginning."""
        if self._begins_with_text_line(file):
            return True
        try:
            return self._first_document(file) is not None
        except PreferenceData:
            return True

    def holds_texts(self, file: DataFile) -> bool:
        """Return whether ``file`` begins with records of plain text."""
        with suppress(PreferenceData):
            return self._begins_with_text_line(file) or isinstance(self._first_document(file), Text)
        return False

    def _begins_with_text_line(self, file: DataFile) -> bool:
        """A shortcut for corpora, whose first line is enough."""
        if file.size <= 0 or file_format(file) not in JSON_FORMATS:
            return False
        try:
            with open_decompressed(file.path, file.size) as stream:
                record = parse_line(stream.readline(PROBE_BYTES).decode())
        except READ_ERRORS:
            return False
        if isinstance(record, UnusableExample) or not (formats := self._layout_of(record).formats):
            return False
        key = formats[0].slots.get("text")
        return key is not None and isinstance(record[key], str)

    def misnamed_format(self, file: DataFile) -> str | None:
        """Return the suffix that ``file`` lacks if, under another name, it would be read as conversations."""
        for suffix in (".jsonl", ".csv"):
            with suppress(PreferenceData):
                renamed = file._replace(name=file.name + suffix, size=min(file.size, MISNAMED_PROBE_BYTES))
                if isinstance(self._first_document(renamed), Conversation | Completion):
                    return suffix
        return None

    def _first_document(self, file: DataFile) -> Document | None:
        if (kind := file_format(file)) is None:
            return None
        head = file._replace(size=min(file.size, PROBE_BYTES)) if kind in TEXT_FORMATS else file
        report = ReadReport()
        records = RecordReader(self._columns, report)
        try:
            with closing(self.examined_entries(head)) as entries:
                return next(_documents(head, islice(entries, PROBE_RECORDS), records, report))
        except PreferenceData:
            raise
        except (NoExamples, DataError, *READ_ERRORS):
            return None

    def entries(self, file: DataFile, report: ReadReport) -> _Entries:
        return self._entries(file, report, lambda: self._checked(file, report))

    def examined_entries(self, file: DataFile) -> _Entries:
        """Like ``entries``, for records that are never learned. They need not decode."""
        return self._entries(file, ReadReport(), lambda: TextFile.to_examine(file))

    def _entries(
        self, file: DataFile, report: ReadReport, open_text: Callable[[], TextFile | None]
    ) -> _Entries:
        kind = file_format(file)
        if kind is None:
            raise NoExamples(f"is not a {', '.join(FORMATS[:-1])} or {FORMATS[-1]} file")
        if kind not in TEXT_FORMATS:
            return _columnar(file, self._layout_of)
        if (text := open_text()) is None:
            raise NoExamples
        return self.text_entries(text, file, report)

    def text_entries(self, text: TextFile, file: DataFile, report: ReadReport) -> _Entries:
        if file_format(file) in (".csv", ".tsv"):
            return _table(text, file.name, self._layout_of, report)
        return unwrapped(json_entries(text), self._layout_of, report)

    def _layout_of(self, names: Iterable[str]) -> Layout:
        return layout_of(tuple(names), self._columns)

    def _no_examples(self, detail: str, fix: Fix) -> DataError:
        if not fix and any(file_format(file) for file in self.files):
            fix = EXPORT_AGAIN
        return DataError(
            f"there are no examples in {printable_name(self._root)}" + (f": {detail}" if detail else ""),
            why="an example needs text, messages, or a pair such as question and answer, prompt and completion,"
            " or instruction and output",
            fix=fix
            or self._format_advice()
            or "pass a .jsonl, .json, .csv, .tsv or .parquet file, or a folder of such files",
        )


@lru_cache(REMEMBERED_FILES)
def format_of(name: str) -> str | None:
    suffixes = Path(name.lower()).suffixes
    while suffixes and suffixes[-1] in EXTRA_SUFFIXES:
        suffixes.pop()
    return suffixes[-1] if suffixes and suffixes[-1] in FORMATS else None


def file_format(file: DataFile) -> str | None:
    return file.detected_format or format_of(file.name)


def _documents(
    file: DataFile, entries: Iterable[Entry], records: RecordReader, report: ReadReport
) -> Iterator[Document]:
    tally = RecordTally(file.name, report)
    for entry in entries:
        if document := tally.document(entry, records):
            report.documents += 1
            yield document
    tally.check()


def unwrapped(entries: _Entries, layout: _LayoutOf, report: ReadReport) -> _Entries:
    """Replace an object such as ``{"data": [...]}`` with the records in it."""
    with closing(entries):
        for entry in entries:
            outer = entry.example
            if (
                isinstance(outer, UnusableExample)
                or _is_usable(layout(outer))
                or not (key := _wrapper_key(outer))
            ):
                yield entry
                continue
            report.ignore(name for name in outer if name != key)
            for number, item in enumerate([outer[key]] if _is_chat(outer[key]) else outer[key], start=1):
                yield Entry(f"{entry.where}, item {number}", _as_example(item))


def _wrapper_key(record: Record) -> str | None:
    return next((key for key in WRAPPER_KEYS if isinstance(record.get(key), list) and record[key]), None)


def _is_chat(value: object) -> bool:
    return isinstance(value, list) and any(map(is_message, value[:2]))


def _has_chat_lines(head: str) -> bool:
    """Return whether ``head`` has several lines, of which the first is a bare list of messages."""
    line, _, rest = head.partition("\n")
    return bool(rest.strip()) and not isinstance(parse_line(line), UnusableExample)


def is_json_lines(head: str) -> bool:
    """Return whether a JSON file that begins with ``head`` has one value on each line."""
    if head.startswith("["):
        return _has_chat_lines(head)
    line, newline, _ = head.partition("\n")
    is_open = bool(newline) and line.rstrip().endswith(("[", "{", ",", ":"))
    return line.rstrip() != "{" and not (is_open and _OPEN_WRAPPER.search(line))


def json_entries(file: TextFile) -> _Entries:
    with file.open() as stream:
        head = stream.read(BLOCK).lstrip()
        if not is_json_lines(head):
            yield from _values(head, stream, file)
            return
    with file.open() as stream:
        for number, line in enumerate(iter(lambda: stream.readline(EXAMPLE_CHARACTERS_MAX), ""), start=1):
            if len(line) == EXAMPLE_CHARACTERS_MAX:
                raise _too_long(file, f"line {number}")
            if not line.isspace():
                yield Entry(f"line {number}", parse_line(line))


def parse_line(line: str) -> Record | UnusableExample:
    try:
        example = json.loads(line)
    except (ValueError, RecursionError) as error:
        return UnusableExample(
            f"not JSON ({_describe(error)}); it begins with {printable_name(line[:20].strip())}",
            fix="repair the file, or export it again as JSON Lines or CSV in UTF-8",
        )
    return _as_example(example)


def _as_example(value: object) -> Record | UnusableExample:
    if _is_chat(value):
        return {"messages": value}
    return value if isinstance(value, dict) else UnusableExample(f"{describe_type(value)}, not an object")


def is_cut_off(error: Exception) -> bool:
    """Return whether JSON may have failed to parse only because its end is missing."""
    return isinstance(error, json.JSONDecodeError) and (
        error.msg.startswith("Unterminated") or error.pos > len(error.doc) - TOKEN_BYTES_MAX
    )


def _describe(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"{error.msg} at character {error.pos + 1:,}"
    return "nested too deeply"


def _values(buffered: str, stream: TextIO, file: TextFile) -> _Entries:
    """Stream consecutive objects, and the elements of consecutive arrays. ``buffered`` has already been read."""
    decoder, offset, number = json.JSONDecoder(), 0, 1
    in_array = after_array = False
    while True:
        offset = _BETWEEN.match(buffered, offset).end()  # type: ignore[union-attr]
        character = buffered[offset : offset + 1]
        if character == ("]" if in_array else "["):
            after_array, in_array, offset = after_array or in_array, not in_array, offset + 1
            continue
        if after_array and not in_array and character not in ("", "{"):
            yield Entry("after the last example", UnusableExample("not JSON", SkipReason.TRAILING_TEXT))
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
            if not buffered and not in_array:
                return
            if len(buffered) >= EXAMPLE_CHARACTERS_MAX and is_cut_off(error):
                raise _too_long(file, f"example {number}") from error
            raise _unparsable(file, f"example {number} is not JSON ({_describe(error)})") from error
        yield Entry(f"example {number}", _as_example(example))
        number += 1


class Header(NamedTuple):
    delimiter: str
    row: int
    """-1 if the table has none, and ``cells`` only give its width."""
    cells: list[str]

    @property
    def names(self) -> list[str]:
        return _column_names(self.cells)


class TableHead(NamedTuple):
    """The first rows of a CSV or TSV file, as each delimiter would divide them."""

    rows: dict[str, list[list[str]]]

    @classmethod
    def of(cls, file: TextFile) -> TableHead:
        with file.open() as stream:
            lines = list(islice(stream, HEADER_ROWS_MAX))
        # With the wrong delimiter, it may all be one cell. The limit applies to the whole process.
        csv.field_size_limit(max(csv.field_size_limit(), sum(map(len, lines)) + 1))
        delimiters = list(DELIMITERS)
        if format_of(uncompressed_name(file.path.name)) == ".tsv":
            delimiters.sort(key=lambda delimiter: delimiter != "\t")
        return cls({delimiter: list(csv.reader(lines, delimiter=delimiter)) for delimiter in delimiters})

    def find(self, is_header: Callable[[list[str]], bool]) -> Header | None:
        """Earlier rows are tried first: a data row split at the wrong delimiter may look like a header."""
        for number in range(HEADER_ROWS_MAX):
            for delimiter, rows in self.rows.items():
                if number < len(rows) and is_header(rows[number]):
                    return Header(delimiter, number, rows[number])
        return None

    @property
    def likely_header(self) -> list[str]:
        """The first full row of the table whose delimiter gives the most rows of one width."""

        def evenness(rows: list[list[str]]) -> tuple[int, int]:
            widths = Counter(width for row in rows if (width := sum(map(bool, row))) > 1)
            return max(((times, width) for width, times in widths.items()), default=(0, 1))

        rows = max(self.rows.values(), key=evenness)
        return next((row for row in rows if sum(map(bool, row)) >= evenness(rows)[1]), [])


def _table(file: TextFile, name: str, layout: _LayoutOf, report: ReadReport) -> _Entries:
    """Parse the rows below the first one that has known column names. Raises NoExamples if none has."""
    head = TableHead.of(file)
    if header := head.find(lambda cells: _is_usable(layout(_column_names(cells)))):
        yield from table_entries(file, name, header, report)
    elif export := as_chat_export(head.likely_header):
        raise NoExamples(f"cannot be used: {export}", fix=export.fix)
    else:
        raise NoExamples(
            f"has no header with known column names in its first {HEADER_ROWS_MAX} lines:"
            f" its header would have {describe_keys(head.likely_header)}",
            fix=advice_for_unknown(head.likely_header),
        )


def table_entries(
    file: TextFile, name: str, below: Header, report: ReadReport, is_row: _IsRow = any
) -> _Entries:
    """Parse the rows of a CSV or TSV file. Those for which ``is_row`` is false are blank."""
    delimiter, skipped, header = below
    with file.open() as stream:
        csv.field_size_limit(EXAMPLE_CHARACTERS_MAX)
        names = below.names
        unquoted = delimiter == "\t" and not _is_quoted(file, names, max(0, skipped), is_row)
        quoting: Literal[0, 3] = csv.QUOTE_NONE if unquoted else csv.QUOTE_MINIMAL
        # A header such as "question, answer" shows that the space belongs to the separator.
        padded = len(header) > 1 and all(cell.startswith(" ") for cell in header[1:])
        reader = csv.reader(
            stream, delimiter=delimiter, quoting=quoting, strict=True, skipinitialspace=padded
        )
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
                yield Entry(f"line {line}", UnusableExample(str(error)))
                continue
            if row == skipped or not is_row(cells):
                continue
            if row < skipped:
                report.note("not read, because it is above the header", f"{name} line {line}")
            elif cells == header and len(header) > 1:
                report.note("not read, because it repeats the header", f"{name} line {line}")
            else:
                yield Entry(f"line {line}", _row(names, cells))


def _is_quoted(file: TextFile, names: list[str], skipped: int, is_row: _IsRow) -> bool:
    """Return whether quotation marks in a TSV file delimit cells.

    Many programs write TSV without quoting, one row per line. Treating their quotation marks as delimiters
    would join rows or fail.
    """
    lines, progress = 0, ReadProgress("checking the data's quotation marks")
    with file.open() as stream:
        for line in filter(str.strip, islice(stream, skipped, None)):
            if line.count("\t") != len(names) - 1:
                return True
            lines += 1
            progress.add(len(line))
    try:
        with file.open() as stream:
            rows = sum(map(is_row, islice(csv.reader(stream, delimiter="\t", strict=True), skipped, None)))
    except csv.Error:
        return False
    return len(names) == 1 or rows == lines


def _column_names(header: list[str]) -> list[str]:
    """Return a distinct name for each column. Of columns with the same name, the last keeps it."""
    names = [cell.strip().strip('"').lower() for cell in header]
    last = {name: number for number, name in enumerate(names, start=1)}
    return [
        name if name and last[name] == number else f"column {number}"
        for number, name in enumerate(names, start=1)
    ]


def _is_usable(layout: Layout) -> bool:
    """Return whether records with this layout can be read, or at least refused for a precise reason."""
    return bool(layout.formats or layout.rejected or layout.columns)


def _row(names: list[str], cells: list[str]) -> Record | UnusableExample:
    if any(cells[len(names) :]):
        return UnusableExample(
            f"it has {len(cells)} columns but the header has {len(names)}: quote text that contains the separator"
        )
    return {name: cell or None for name, cell in zip_longest(names, cells[: len(names)])}


def _columnar(file: DataFile, layout: _LayoutOf) -> _Entries:
    """Stream the rows of a Parquet or Arrow file."""
    with ExitStack() as stack:
        names, batches = open_columnar(file, stack)
        for number, record in enumerate(rows_of(names, batches, layout(names)), start=1):
            yield Entry(f"row {number}", record)


def rows_of(names: list[str], batches: Iterable[Any], known: Layout) -> Iterator[Record]:
    """Convert Arrow's record batches, except for unused columns, which may hold images. Raises NoExamples."""
    if not _is_usable(known):
        raise NoExamples(f"has {describe_keys(names)}", fix=advice_for_unknown(names))
    # The refusal of preference data looks at the values of the chosen answers.
    used = (
        set(names)
        if known.rejected
        else {known.label, *(key for format in known.formats for key in format.slots.values())}
    )
    for batch in batches:
        for start in range(0, batch.num_rows, ARROW_ROWS):
            part = batch.slice(start, ARROW_ROWS)
            columns = [_cells(part.column(at), name in used) for at, name in enumerate(names)]
            yield from (dict(zip(names, cells, strict=True)) for cells in zip(*columns, strict=True))


def open_columnar(file: DataFile, stack: ExitStack) -> tuple[list[str], Iterator[Any]]:
    """Return the column names and the record batches of ``file``."""
    import pyarrow.parquet  # Imported lazily because it is large.

    source: BinaryIO
    if file.size > 0 and is_compressed(file.path):
        source = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the caller closes the stack
        shutil.copyfileobj(stack.enter_context(open_decompressed(file.path, file.size)), source)
        source.seek(0)
    elif file.size > 0:
        source = stack.enter_context(file.path.open("rb"))
    else:
        raise NoExamples("is empty")
    is_parquet = file_format(file) == ".parquet"
    try:
        if is_parquet:
            table = pyarrow.parquet.ParquetFile(source, buffer_size=BLOCK)
            return table.schema_arrow.names, parquet_batches(table, file.size)
        has_footer = source.read(6) == b"ARROW1"
        source.seek(0)
        if has_footer:
            table = pyarrow.ipc.open_file(source)
            return table.schema.names, arrow_batches(
                map(table.get_batch, range(table.num_record_batches)), source
            )
        table = pyarrow.ipc.open_stream(source)
        return table.schema.names, arrow_batches(table, source)
    except (ValueError, OSError) as error:
        raise NoExamples(f"is not {'a Parquet' if is_parquet else 'an Arrow'} file") from error


def _cells(column: Any, is_used: bool) -> list[object]:
    import pyarrow.compute

    if not is_used and (pyarrow.types.is_list(column.type) or pyarrow.types.is_large_list(column.type)):
        return [length or None for length in pyarrow.compute.list_value_length(column).to_pylist()]
    if not is_used and not (
        pyarrow.types.is_string(column.type) or pyarrow.types.is_large_string(column.type)
    ):
        return [is_valid or None for is_valid in column.is_valid().to_pylist()]
    return [without_nulls(value) for value in column.to_pylist()]


def without_nulls(value: object) -> object:
    """Remove the null fields that Arrow adds to give all objects in a column the same fields."""
    if isinstance(value, list):
        return [without_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: without_nulls(item) for key, item in value.items() if item is not None}
    return value


def _too_long(file: TextFile, what: str) -> DataError:
    return DataError(
        f"cannot read {printable_name(file.path.name)}: {what} is longer than {EXAMPLE_CHARACTERS_MAX:,} characters",
        why="it would have to be held in memory at once",
        fix="if it wraps many records, write one on each line, for example: jq -c '.data[]' FILE > records.jsonl",
    )


def _unparsable(file: TextFile, reason: str) -> DataError:
    return DataError(
        f"cannot read {printable_name(file.path.name)}: {reason}",
        why="the rest of the file cannot be parsed",
        fix="repair the file at that position, or write it again",
    )
