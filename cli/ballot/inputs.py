"""Reads the organiser's files: the questions, the page's words, and the chats and files with votes."""

import csv
import re
import unicodedata
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from gossamer.cli.ballot.codes import Found, codes_in
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.user_text import UnreadableText, decode_sample, decode_text
from gossamer.node.model.chat_request import QUESTIONS_MAX
from gossamer.training.data.files.text_files import TextFile
from gossamer.training.data.folding import on_one_line
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.structured_files import (
    JSON_FORMATS,
    Header,
    TableHead,
    format_of,
    json_entries,
    table_entries,
)
from gossamer.training.data.read_report import ReadReport, printable_name

TEXT_BYTES_MAX, VOTES_BYTES_MAX = 1 << 20, 32 << 20
CODES_MAX = 100_000
COLUMNS = ("question", "questions", "prompt", "prompts", "instruction")
_FORMS = "write one question on each line of a .txt file, or in the column question of a .csv or .tsv file"
_BULLET = re.compile(r"\d{1,3}[.)]\s+|[-*•]\s+")


def read_text(path: Path) -> str:
    """Raises GossamerError."""
    try:
        return decode_text(_read(path, TEXT_BYTES_MAX, "keep only a part of it"))
    except UnreadableText as error:
        raise GossamerError(
            f"cannot read {printable_name(path)}", why=str(error), fix=error.fix(path)
        ) from error


def _read(path: Path, bytes_max: int, fix: str) -> bytes:
    what = f"cannot read {printable_name(path)}"
    try:
        with path.open("rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise GossamerError(what, why=str(error.strerror), fix="pass an existing, readable file") from error
    if len(data) > bytes_max:
        raise GossamerError(what, why=f"it is larger than {format_bytes(bytes_max)}", fix=fix)
    if data.startswith((b"PK\3\4", b"%PDF", b"{\\rtf")):
        raise GossamerError(
            what, why="it is an archive or a document", fix="unpack it, or save it as plain text"
        )
    return data


def read_questions(path: Path, report: ReadReport) -> list[str]:
    """Raises GossamerError."""
    questions, text = dict[bytes, str](), read_text(path)
    for where, cell in _cells(path, text, report):
        question = unicodedata.normalize("NFC", cell).replace("\N{NO-BREAK SPACE}", " ").strip()
        if not question or re.fullmatch(r"```\w*", question):
            report.note("left out, because it has no question", where)
        elif questions.setdefault(on_one_line(question), question) is not question:
            report.note("asked once, because it repeats an earlier question", where)
    if not 0 < len(questions) <= QUESTIONS_MAX:
        raise _unusable(path, f"it has {len(questions):,} questions, and a ballot takes 1 to {QUESTIONS_MAX}")
    return list(questions.values())


def _cells(path: Path, text: str, report: ReadReport) -> Iterator[tuple[str, str]]:
    kind, file = format_of(path.name), TextFile(path, path.stat().st_size)
    head = TableHead.of(file) if path.is_file() and kind not in JSON_FORMATS else TableHead({})
    if kind in JSON_FORMATS:
        entries = json_entries(file)
    elif header := _header_in(head):
        entries = table_entries(file, path.name, header, report, lambda row: any(map(str.strip, row)))
    else:
        yield from _lines(path, text, is_table=kind is not None)
        return
    for where, record in entries:
        if isinstance(record, UnusableExample):
            raise _unusable(path, f"{where}: {record}")
        cells = [record[name] or "" for name in COLUMNS if name in record]
        if not (cells and isinstance(cells[0], str)):
            raise _unusable(path, f"{where} has no text under the name question")
        yield where, cells[0]


def _header_in(head: TableHead) -> Header | None:
    """A row with a question mark or a whole sentence is no header. One column is divided at tabs, and so not at all."""

    def is_header(cells: list[str]) -> bool:
        return any(each.strip().lower() in COLUMNS for each in cells) and "?" not in "".join(cells)

    header = head.find(is_header)
    return header._replace(delimiter="\t") if header and len(header.cells) == 1 else header


def _lines(path: Path, text: str, *, is_table: bool) -> Iterator[tuple[str, str]]:
    """Read a list, or a table of one column without a header."""
    lines = [(f"line {at}", each) for at, each in enumerate(text.split("\n"), 1) if each.strip()]
    for delimiter in "\t;," if is_table else "\t":
        rows = [row for row in csv.reader(text.split("\n"), delimiter=delimiter) if any(map(str.strip, row))]
        if rows and 2 * sum(sum(map(bool, row)) > 1 for row in rows) > len(rows):
            raise _unusable(path, "it has several columns, and none has the header question")
    if is_table:
        reader = csv.reader(text.splitlines(keepends=True), delimiter="\0")
        lines = [(f"line {reader.line_num}", row[0].rstrip(",;\t")) for row in reader if row]
    is_numbered = all(_BULLET.match(each.lstrip()) for _, each in lines)
    for where, line in lines:
        yield where, _BULLET.sub("", line, count=1) if is_numbered else line


def _unusable(path: Path, why: str) -> GossamerError:
    return GossamerError(f"cannot read questions from {printable_name(path)}", why=why, fix=_FORMS)


def read_codes(paths: Sequence[Path]) -> tuple[list[tuple[str, Found]], list[tuple[str, str]]]:
    """Return the codes with the names of their files, and the files that were left out with the reasons."""
    found, left_out = list[tuple[str, Found]](), []
    for file in (each for path in paths for each in _files_in(path)):
        name, before = printable_name(file), len(found)
        try:
            data = _read(file, VOTES_BYTES_MAX, "export the chat without media, or split it")
        except GossamerError as error:
            if not file.exists():
                raise
            left_out.append((name, f"{error.why}; {error.fix}"))
            continue
        found += ((name, each) for each in islice(codes_in(decode_sample(data)), CODES_MAX + 1 - before))
        if len(found) > CODES_MAX:
            raise GossamerError(
                f"{name} has too many codes", why=f"at most {CODES_MAX:,} are read", fix="leave it out"
            )
        if len(found) == before:
            left_out.append((name, "it has no code"))
    return found, left_out


def _files_in(path: Path) -> list[Path]:
    return sorted(filter(Path.is_file, path.rglob("[!.]*"))) if path.is_dir() else [path]
