"""Reads a table of sentence pairs, each with a right sentence and a wrong variant of it."""

import csv
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import lru_cache
from itertools import batched, starmap
from pathlib import Path
from typing import NamedTuple

import msgspec

from gossamer.common.formatting import format_bytes
from gossamer.common.visible_text import visible
from gossamer.training.data.documents import DataError
from gossamer.training.data.evaluation.pair_columns import OPTION, PairColumns, judgment, places_in
from gossamer.training.data.evaluation.variants import NoPair, Pair, is_sentence, pair_of, unmarked
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.text_files import DataFile, TextFile, find_files, unreadable
from gossamer.training.data.folding import on_one_line
from gossamer.training.data.parsing.record_tally import Entry, NoExamples
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.structured_files import (
    COLUMNAR_FORMATS,
    Header,
    TableHead,
    format_of,
    json_entries,
    open_columnar,
    table_entries,
)
from gossamer.training.data.read_report import ReadReport, printable_name

FORMATS = (".tsv", ".csv", ".jsonl", *COLUMNAR_FORMATS)
"""No run reads these as prose, so a table that lies among a member's texts is not trained."""
PAIRS_MAX, SENTENCE_BYTES_MAX = 100_000, 16 << 20
SHOWN_CHARACTERS_MAX = 200
TABLE_FIX = "use a .tsv or .csv file with the columns right and wrong, and one pair in each row"
_NAME_COLUMNS = f"name its columns: {OPTION} right=COLUMN,wrong=COLUMN"
_NUMBER_COLUMNS = f"if it has no header, number them: {OPTION} right=1,wrong=2"


class PairTable(NamedTuple):
    pairs: list[Pair]
    remarks: list[str]

    @property
    def first_text(self) -> str:
        """Lets the user see that the columns were understood."""
        right, wrong = (visible(each[:SHOWN_CHARACTERS_MAX], "") for each in self.pairs[0])
        return f'in the first pair, "{right}" is right and "{wrong}" is wrong'


class _Row(NamedTuple):
    where: str
    cells: tuple[object, object] | UnusableExample
    """The right one, then the wrong one."""


def read_pairs(path: Path, columns: PairColumns | None = None) -> PairTable:
    """Read a file, or all tables in a folder. Raises DataError."""
    report, pairs, size = ReadReport(), dict[tuple[bytes, bytes], Pair](), 0
    files = [file for file in find_files(path, None, report) if format_of(file.name) in FORMATS]
    if not files:
        raise _unusable(path, f"it is no {', '.join(FORMATS)} file")
    for where, pair in (each for file in files for each in _pairs_in(file, columns, report)):
        if pairs.setdefault(_key(pair), pair) is not pair:
            report.note("counted once, because it repeats an earlier pair", where)
            continue
        size += len("".join(pair).encode())
        if len(pairs) > PAIRS_MAX or size > SENTENCE_BYTES_MAX:
            raise _unusable(path, f"it has over {PAIRS_MAX:,} pairs or {format_bytes(SENTENCE_BYTES_MAX)}")
    return PairTable(list(pairs.values()), list(report.remarks()))


def pairs_to_bytes(pairs: Sequence[Pair]) -> bytes:
    """Return the form in which a run shares its pairs. It has nothing else of the table."""
    return msgspec.json.encode(pairs)


def stored_pairs(file: Path | None) -> list[Pair]:
    """Read what ``pairs_to_bytes`` wrote, possibly on another machine. Return no pairs if that fails."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        stored = msgspec.json.decode(file.read_bytes(), type=list[Pair])[:PAIRS_MAX] if file else []
        return list({_key(pair): pair for pair in starmap(unmarked, stored)}.values())
    return []


def _key(pair: Pair) -> tuple[bytes, bytes]:
    """If the way of typing is all that a pair tests, it also tells that pair from others."""
    right, wrong = map(on_one_line, pair)
    return (right, wrong) if right != wrong else (pair[0].encode(), pair[1].encode())


def _pairs_in(file: DataFile, columns: PairColumns | None, report: ReadReport) -> Iterator[tuple[str, Pair]]:
    """Yield each pair with its place. A file in which most rows are no pairs has been misunderstood."""
    count, reasons, firsts = 0, Counter[str](), dict[str, str]()
    for where, cells in _rows_of(file, columns, report):
        try:
            if isinstance(cells, UnusableExample):
                raise NoPair("the row cannot be read") from cells
            pair = pair_of(*cells)
        except NoPair as error:
            reasons[reason := str(error)] += 1
            firsts.setdefault(reason, f"{where} ({error.__cause__})" if error.__cause__ else where)
            report.note(f"left out, because {reason}", f"{file.name} {where}")
            continue
        count += 1
        yield f"{file.name} {where}", pair
    if reasons.total() > count:
        ((reason, times),) = reasons.most_common(1)
        why = f"in {times:,} of {reasons.total() + count:,} rows, {reason}, so they are no pairs; see {firsts[reason]}"
        raise _unusable(file.path, why, f"or, if it was misread, {_NAME_COLUMNS}", _NUMBER_COLUMNS)
    if not count:
        raise _unusable(file.path, "no row has a pair")


def _rows_of(file: DataFile, columns: PairColumns | None, report: ReadReport) -> Iterator[_Row]:
    kind = format_of(file.name)
    try:
        if kind in COLUMNAR_FORMATS:
            yield from _columnar_rows(file, columns)
        elif kind == ".jsonl":
            yield from _record_rows(file, json_entries(TextFile.of(file)), columns)
        else:
            yield from _table_rows(file, columns, report)
    except (NoExamples, csv.Error) as error:
        raise _unusable(file.path, printable_name(error)) from error
    except READ_ERRORS as error:
        raise unreadable(file.path, error) from error


def _columnar_rows(file: DataFile, columns: PairColumns | None) -> Iterator[_Row]:
    with ExitStack() as stack:
        names, batches = open_columnar(file, stack)
        if (places := places_in(names, columns)) is None:
            raise _uncertain(file, names, columns)
        lists = ([batch.column(at).to_pylist() for at in places] for batch in batches)
        for number, cells in enumerate((row for each in lists for row in zip(*each, strict=True)), start=1):
            yield _Row(f"row {number}", cells)


def _record_rows(file: DataFile, entries: Iterable[Entry], columns: PairColumns | None) -> Iterator[_Row]:
    places_of, unknown, has_known = lru_cache(64)(places_in), None, False
    for where, record in entries:
        if isinstance(record, UnusableExample):
            yield _Row(where, record)
        elif places := places_of(tuple(record), columns):
            values, has_known = list(record.values()), True
            yield _Row(where, (values[places[0]], values[places[1]]))
        else:
            unknown = unknown or list(record)
            yield _Row(where, (None, None))
    if unknown and not has_known:
        raise _uncertain(file, unknown, columns)


def _table_rows(file: DataFile, columns: PairColumns | None, report: ReadReport) -> Iterator[_Row]:
    head = TableHead.of(text := TextFile.of(file))
    header = head.find(lambda cells: places_in(cells, columns) is not None)
    if not (header or columns) and (delimiter := _delimiter_of_labels(head)):
        yield from _labelled_rows(
            table_entries(text, file.name, Header(delimiter, -1, ["", ""]), report, _has_text)
        )
        return
    places = places_in(header.cells, columns) if header else columns.places if columns else (0, 1)
    header = header or (places and _without_header(head, places, is_asked=bool(columns)))
    if not (header and places):
        raise _uncertain(file, head.likely_header, columns, f"or, {_NUMBER_COLUMNS}")
    right, wrong = (header.names[at] for at in places)
    for where, record in table_entries(text, file.name, header, report, _has_text):
        yield _Row(where, record if isinstance(record, UnusableExample) else (record[right], record[wrong]))


def _has_text(row: list[str]) -> bool:
    return any(map(str.strip, row))


def _delimiter_of_labels(head: TableHead) -> str | None:
    """Return None unless each row has one sentence and a label, without a header that could negate the labels."""
    for delimiter, rows in head.rows.items():
        labels = [[judgment(cell) is None for cell in row] for row in rows if _has_text(row)]
        if labels and all(each in ([True, False], [False, True]) for each in labels):
            return delimiter
    return None


def _labelled_rows(entries: Iterable[Entry]) -> Iterator[_Row]:
    """Two consecutive rows are a pair."""
    for two in batched(entries, 2, strict=False):
        rows = [[*each.example.values()] for each in two if not isinstance(each.example, UnusableExample)]
        sentences = {judgment(label): other for row in rows for label, other in (row, row[::-1])}
        yield _Row(two[0].where, (sentences.get(True), sentences.get(False)))


def _without_header(head: TableHead, places: tuple[int, int], *, is_asked: bool) -> Header | None:
    """Number the columns. Unless the user has done so, there must be two, and the first row must hold sentences."""

    def pairs_in(rows: list[list[str]]) -> int:
        return sum(_is_pair(row, places) for row in rows)

    delimiter = max(head.rows, key=lambda each: pairs_in(head.rows[each]))
    rows = [row for row in head.rows[delimiter] if _has_text(row)]
    if not pairs_in(rows):
        return None
    have_sentences = [len(row) > max(places) and all(is_sentence(row[at]) for at in places) for row in rows]
    width = max(map(len, rows))
    if not is_asked and not (have_sentences[0] and not any(rows[0][2:])):
        return None
    if not have_sentences[0] and len(rows) > 2 and all(have_sentences[1:]):  # It has a header after all.
        return Header(delimiter, head.rows[delimiter].index(rows[0]), [""] * width)
    return Header(delimiter, -1, [""] * (width if is_asked else len(rows[0])))


def _is_pair(row: list[str], places: tuple[int, int]) -> bool:
    with suppress(NoPair, IndexError):
        return bool(pair_of(*unmarked(row[places[0]], row[places[1]])))
    return False


def _uncertain(file: DataFile, names: Sequence[str], columns: PairColumns | None, *fixes: str) -> DataError:
    found = ", ".join(printable_name(name) for name in names[:12]) or "none"
    what = (
        f"have no pairs at {columns}" if columns else "do not say which sentence is right and which is wrong"
    )
    return _unusable(file.path, f"its columns {what}: {found}", f"or {_NAME_COLUMNS}", *fixes)


def _unusable(path: Path, why: str, *fixes: str) -> DataError:
    return DataError(
        f"cannot read sentence pairs from {printable_name(path)}", why=why, fix=[TABLE_FIX, *fixes]
    )
