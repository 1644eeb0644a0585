"""Reads a table of sentence pairs, each with a right sentence and a wrong variant of it."""

import csv
import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from gossamer.common.formatting import format_bytes
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.text_files import DataFile, TextFile, find_files, unreadable
from gossamer.training.data.parsing.columns import normal_name
from gossamer.training.data.parsing.record_tally import NoExamples
from gossamer.training.data.parsing.structured_files import format_of, open_columnar
from gossamer.training.data.read_report import ReadReport, printable_name

type Pair = tuple[str, str]
"""The right sentence, then the wrong one."""

RIGHT_NAMES = ("right", "correct", "good", "grammatical", "sen", "sentence_good", "good_sentence", "sentence")
WRONG_NAMES = ("wrong", "incorrect", "bad", "ungrammatical", "wrong_sen", "sentence_bad", "bad_sentence")
FORMATS = (".tsv", ".csv", ".jsonl", ".parquet", ".arrow")
"""No run reads these as prose, so a table that lies among a member's texts is not trained."""
PAIRS_MAX, SENTENCE_BYTES_MAX = 100_000, 16 << 20
FILE_CHARACTERS_MAX = 256 << 20
TABLE_FIX = "use a .tsv or .csv file with the columns right and wrong, and one pair in each row"

type _Rows = Iterable[Sequence[object]]


class PairTable(NamedTuple):
    pairs: list[Pair]
    remarks: list[str]


def read_pairs(path: Path) -> PairTable:
    """Read a file, or all tables in a folder. Raises DataError."""
    report, pairs, size = ReadReport(), list[Pair](), 0
    files = [file for file in find_files(path, None, report) if format_of(file.name) in FORMATS]
    for file in files:
        for number, row in enumerate(_rows_of(file, report), start=1):
            if (pair := _pair_in(row)) is None:
                report.note("left out, for lack of two different sentences", f"{file.name} pair {number}")
                continue
            pairs.append(pair)
            size += len("".join(pair).encode())
            if len(pairs) > PAIRS_MAX or size > SENTENCE_BYTES_MAX:
                raise _unusable(
                    path, f"it has over {PAIRS_MAX:,} pairs or {format_bytes(SENTENCE_BYTES_MAX)}"
                )
    if not pairs:
        why = "no row has two different sentences" if files else f"it is no {', '.join(FORMATS)} file"
        raise _unusable(path, why)
    return PairTable(pairs, list(report.remarks()))


def pairs_to_bytes(pairs: Sequence[Pair]) -> bytes:
    """Return the form in which a run shares its pairs. It has nothing else of the table."""
    return msgspec.json.encode(pairs)


def stored_pairs(file: Path | None) -> list[Pair]:
    """Read what ``pairs_to_bytes`` wrote, possibly on another machine. Return no pairs if that fails."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=list[Pair])[:PAIRS_MAX] if file else []
    return []


def _pair_in(row: Sequence[object]) -> Pair | None:
    cells = [cell.strip() for cell in row if isinstance(cell, str)]
    return (cells[0], cells[1]) if len(cells) == len(set(cells) - {""}) == 2 else None


def _rows_of(file: DataFile, report: ReadReport) -> _Rows:
    """Return the right and the wrong cell of each row."""
    kind = format_of(file.name)
    try:
        if kind in (".parquet", ".arrow"):
            return list(islice(_columnar_rows(file), PAIRS_MAX + 1))
        with TextFile.of(file).open() as stream:
            text = stream.read(FILE_CHARACTERS_MAX)
        if len(text) == FILE_CHARACTERS_MAX:
            raise _unusable(file.path, f"it has over {FILE_CHARACTERS_MAX:,} characters")
        return _json_rows(file, text) if kind == ".jsonl" else _table_rows(file, text, report)
    except (NoExamples, csv.Error, msgspec.DecodeError, RecursionError) as error:
        raise _unusable(file.path, printable_name(error)) from error
    except READ_ERRORS as error:
        raise unreadable(file.path, error) from error


def _columnar_rows(file: DataFile) -> Iterator[Sequence[object]]:
    with ExitStack() as stack:
        names, batches = open_columnar(file, stack)
        columns = _required_columns(file, names)
        for batch in batches:
            yield from zip(*(batch.column(at).to_pylist() for at in columns), strict=True)


def _json_rows(file: DataFile, text: str) -> _Rows:
    records = msgspec.json.Decoder(dict[str, object]).decode_lines(text)
    names = list(dict.fromkeys(name for record in records for name in record))
    keys = [names[at] for at in _required_columns(file, names)]
    return [[record.get(key) for key in keys] for record in records]


def _table_rows(file: DataFile, text: str, report: ReadReport) -> _Rows:
    first_line = text.lstrip().partition("\n")[0]
    delimiter = "\t" if "\t" in first_line else max(",;", key=lambda each: _width(first_line, each))
    rows = [row for row in _cells(text, delimiter) if any(map(str.strip, row))]
    if not rows:
        return []
    header = rows[0]
    if len(header) != 2 or _columns(header):
        right, wrong = _required_columns(file, header)
        return [(row[right], row[wrong]) if len(row) == len(header) else () for row in rows[1:]]
    # A header in the community's own language has no spaces, and ends with no punctuation.
    if all(len(cell.split()) == 1 and cell.strip()[-1] not in ".!?。！？" for cell in header):
        report.note("the first row is taken as a header, and the first column as the right one", file.name)
        return rows[1:]
    return rows


def _width(line: str, delimiter: str) -> tuple[bool, int]:
    """Rank a delimiter. Sentences hold commas, so one that gives exactly two cells comes first."""
    count = len(next(csv.reader([line], delimiter=delimiter), ()))
    return count == 2, count


def _cells(text: str, delimiter: str) -> list[list[str]]:
    """Programs quote cells in a TSV file, whereas the quotation marks that people type belong to the sentence."""
    if delimiter != "\t":
        return list(csv.reader(io.StringIO(text), delimiter=delimiter, strict=True))
    with suppress(csv.Error):
        rows = list(csv.reader(io.StringIO(text), delimiter=delimiter, strict=True))
        if len({len(row) for row in rows if row}) == 1:
            return rows
    return [line.split(delimiter) for line in text.split("\n")]


def _columns(names: Sequence[str]) -> tuple[int, int] | None:
    places = {normal_name(name): at for at, name in enumerate(names)}
    right, wrong = (
        [places[name] for name in known if name in places] for known in (RIGHT_NAMES, WRONG_NAMES)
    )
    return (right[0], wrong[0]) if right and wrong else None


def _required_columns(file: DataFile, names: Sequence[str]) -> tuple[int, int]:
    if (columns := _columns(names)) is None:
        found = printable_name(", ".join(names)) or "none"
        raise _unusable(file.path, f"its columns do not say which sentence is right: {found}")
    return columns


def _unusable(path: Path, why: str) -> DataError:
    return DataError(f"cannot read sentence pairs from {printable_name(path)}", why=why, fix=TABLE_FIX)
