"""Reads the organiser's questions, and the page's words."""

from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.user_text import UnreadableText, decode_text
from gossamer.node.model.chat_request import QUESTIONS_MAX
from gossamer.training.data.evaluation.questions import questions_of
from gossamer.training.data.parsing.columns import NO_COLUMNS, Columns
from gossamer.training.data.parsing.structured_files import COLUMNAR_FORMATS, format_of
from gossamer.training.data.read_report import ReadReport, printable_name

TEXT_BYTES_MAX = 1 << 20
DOCUMENTS = (b"PK\3\4", b"%PDF", b"{\\rtf", b"\xd0\xcf\x11\xe0")


def read_text(path: Path) -> str:
    """Raises GossamerError."""
    what, data = (
        f"cannot read {printable_name(path)}",
        read_bytes(path, TEXT_BYTES_MAX, "keep only a part of it"),
    )
    if data.startswith(DOCUMENTS):
        raise GossamerError(what, why="it is an archive or a document", fix="save it as plain text or CSV")
    try:
        return decode_text(data)
    except UnreadableText as error:
        raise GossamerError(what, why=str(error), fix=error.fix(path)) from error


def read_bytes(path: Path, bytes_max: int, fix: str) -> bytes:
    what = f"cannot read {printable_name(path)}"
    try:
        with path.open("rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise GossamerError(what, why=str(error.strerror), fix="pass an existing, readable file") from error
    if len(data) > bytes_max:
        raise GossamerError(what, why=f"it is larger than {format_bytes(bytes_max)}", fix=fix)
    return data


def read_questions(path: Path, report: ReadReport, columns: Columns = NO_COLUMNS) -> list[str]:
    """Raises GossamerError."""
    text = "" if format_of(path.name) in COLUMNAR_FORMATS and path.is_file() else read_text(path)
    return questions_of(path, text, report, columns, QUESTIONS_MAX)
