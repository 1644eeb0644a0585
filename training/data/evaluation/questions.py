"""Reads questions without answers: a list, or any records that ``--data`` reads."""

import csv
import re
import unicodedata
from collections.abc import Iterable, Iterator
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.training.data.documents import Completion, Conversation
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.text_files import DataFile, TextFile
from gossamer.training.data.folding import on_one_line
from gossamer.training.data.parsing import structured_files as structured
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.parsing.record_formats import Layout, layout_of
from gossamer.training.data.parsing.record_tally import Entry, NoExamples
from gossamer.training.data.parsing.record_values import UnusableExample, describe_keys
from gossamer.training.data.parsing.records import Record, RecordReader
from gossamer.training.data.read_report import ReadReport, printable_name

_PLURALS = Columns((("question", "questions"), ("question", "prompts")))
_ANSWER = "output"
"""The reader of ``--data`` needs an answer, so every record gets this field."""
_FORMS = "write one question on each line of a .txt file, or name their column: --columns question=COLUMN"
_BULLET = re.compile(r"\s*(?:\(?\d{1,3}[.)]\s|[-*•]\s|(?:\d{1,3}|\w[.)]|\S)\t)")


def questions_of(path: Path, text: str, report: ReadReport, columns: Columns, count_max: int) -> list[str]:
    """``text`` is the content of the file, unless it is Parquet or Arrow. Raises GossamerError."""
    questions = dict[bytes, str]()
    try:
        for where, cell in _QuestionFile(path, [], columns or _PLURALS).cells(text, report):
            question = unicodedata.normalize("NFC", cell).replace("\N{NO-BREAK SPACE}", " ").strip()
            if not question or re.fullmatch(r"```\w*", question):
                report.note("left out, because it has no question", where)
            elif questions.setdefault(on_one_line(question), question) is not question:
                report.note("asked once, because it repeats an earlier question", where)
        if not 0 < len(questions) <= count_max:
            raise NoExamples(f"it has {len(questions):,} questions, and a ballot takes 1 to {count_max}")
    except (NoExamples, csv.Error, *READ_ERRORS) as error:
        raise GossamerError(
            f"cannot read questions from {printable_name(path)}",
            why=str(error) or "it has no text",
            fix=_FORMS,
        ) from error
    return list(questions.values())


class _QuestionFile(structured.StructuredFiles):
    """Reads records as ``--data`` does, and also plain lists. The methods raise NoExamples."""

    def _layout_of(self, names: Iterable[str]) -> Layout:
        return layout_of((*names, _ANSWER), self._columns)

    def cells(self, text: str, report: ReadReport) -> Iterator[tuple[str, str]]:
        path, kind = self._root, structured.format_of(self._root.name)
        file, reader = TextFile(path, size := path.stat().st_size), RecordReader(self._columns, report)
        entries: Iterable[Entry]
        if kind not in (None, ".csv", ".tsv"):
            entries = self.entries(DataFile(path, path.name, size, 0), report)
        elif path.is_file() and (header := structured.TableHead.of(file).find(self._is_header)):
            header = header._replace(delimiter="\t") if len(header.cells) == 1 else header
            entries = structured.table_entries(
                file, path.name, header, report, lambda row: any(map(str.strip, row))
            )
        elif self._columns is _PLURALS:
            return _lines(text, report, is_table=kind is not None)
        else:
            raise NoExamples(f"it has no header with the columns {printable_name(str(self._columns))}")
        return ((where, self._question(where, record, reader, report)) for where, record in entries)

    def _is_header(self, cells: list[str]) -> bool:
        """A row with a question mark is one only if the user has named its column."""
        layout = self._layout_of(structured.Header("", 0, cells).names)
        return bool(
            layout.formats and "?" not in "".join(cells) if self._columns is _PLURALS else layout.columns
        )

    def _question(
        self, where: str, record: Record | UnusableExample, reader: RecordReader, report: ReadReport
    ) -> str:
        if isinstance(record, UnusableExample):
            raise NoExamples(f"{where}: {record}")
        if not (formats := self._layout_of(record).formats):
            raise NoExamples(f"{where} has no question, but {describe_keys(record)}")
        record = {
            key: each.replace("\0", "").strip() if isinstance(each, str) else each
            for key, each in record.items()
        }
        if not any(record.get(key) for each in formats for key in each.slots.values() if key != _ANSWER):
            return ""
        answers = report.ignored[_ANSWER] + bool(record.get(_ANSWER))
        try:
            document = reader.document({**record, _ANSWER: "-"})
        except UnusableExample as error:
            raise NoExamples(f"{where}: {error}") from error
        report.ignored[_ANSWER] = answers  # Only the user's own count as ignored.
        report.ignored = +report.ignored
        if not isinstance(document, Conversation):
            return document.prompt if isinstance(document, Completion) else document.text
        if len(document.messages) > 2:
            report.note("only the first question is asked, without a system prompt", where)
        return next((each.content or "" for each in document.messages if each.role == "user"), "")


def _lines(text: str, report: ReadReport, *, is_table: bool) -> Iterator[tuple[str, str]]:
    """Read a list, or a table of one column without a header."""
    lines = [f"{each}\n" for each in text.split("\n")]
    if 2 * sum(map(bool, map(_BULLET.match, lines))) > sum(map(bool, map(str.strip, lines))):
        first = next(at for at, each in enumerate(lines) if _BULLET.match(each) or "?" in each)
        for at in filter(lambda at: lines[at].strip(), range(first)):
            report.note("not read, because it is above the list", f"line {at + 1}")
        lines = ["\n"] * first + [
            each[len(m[0]) :] if (m := _BULLET.match(each)) else each for each in lines[first:]
        ]
    for delimiter in "\t;," if is_table else "\t":
        rows = [row for row in csv.reader(lines, delimiter=delimiter) if any(map(str.strip, row))]
        if 2 * sum(sum(map(bool, map(str.strip, row))) > 1 for row in rows) > len(rows):
            raise NoExamples(f"it has several columns, and begins with {describe_keys(rows[0])}")
    reader = csv.reader(lines, delimiter="\0", quoting=csv.QUOTE_MINIMAL if is_table else csv.QUOTE_NONE)
    for (cell,) in filter(lambda row: "".join(row).strip(), reader):
        bare = cell.rstrip(",;\t") if is_table else cell
        is_greek_question = cell[len(bare) :].startswith(";") and re.search("[α-ω]", bare)
        yield f"line {reader.line_num}", bare + ";" * bool(is_greek_question)
