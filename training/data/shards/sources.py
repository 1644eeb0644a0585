"""Lists the files of sharded data, and decides how a part of each can be reached."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, Literal

from blake3 import blake3

from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import (
    COMPRESSION_MAGIC,
    UTF16_MARKS,
    begins_like_text,
    binary_reason,
)
from gossamer.training.data.files.fingerprints import BLOCK_BYTES, file_fingerprint, total_size
from gossamer.training.data.files.remote import RemoteData
from gossamer.training.data.files.text_files import DataFile, TextFiles, unreadable
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.structured_files import (
    EXAMPLE_CHARACTERS_MAX,
    JSON_FORMATS,
    file_format,
    format_of,
    is_json_lines,
)
from gossamer.training.data.prepared.lines import RECORDS, TEXTS
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name

TEXT = ".txt"

type Access = Literal["lines", "array", "row groups", "whole"]
"""The smallest part of a file that can be read by itself."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class SourceFile:
    split: Literal["train", "validation"]
    name: str
    format: str
    """The suffix of its records' format, or ``TEXT``."""
    access: Access
    size: int
    used: tuple[int, int]
    fingerprint: bytes
    local: DataFile | None
    open: Callable[[], BinaryIO]
    """Raises DataError if the file is gone or has changed."""

    @property
    def is_plain_text(self) -> bool:
        return self.format in (TEXT, TEXTS)

    @property
    def is_read_in_place(self) -> bool:
        return self.local is not None and self.access == "lines"


def local_sources(data: UserData, report: ReadReport) -> list[SourceFile]:
    """Return the files that ``data`` reads, in an order that does not depend on their names. Raises DataError."""
    data.report_plan(report)
    found = list(usable_files(data, report))
    total = total_size([file for _, file, _ in found])
    files = [
        SourceFile(
            split=split,
            name=file.name,
            format=format_,
            access="lines" if _begins_with_long_record(file, format_) else access_of(file.path, format_),
            size=file.size,
            used=(0, file.size),
            fingerprint=(fingerprint := file_fingerprint(file, total)),
            local=file,
            open=partial(_open_unchanged, file, total, fingerprint),
        )
        for split, file, format_ in found
    ]
    return sorted(files, key=lambda file: file.fingerprint)


def remote_sources(remote: RemoteData) -> list[SourceFile]:
    by_suffix: dict[str, Access] = {
        ".jsonl": "lines",
        ".ndjson": "lines",
        TEXT: "lines",
        ".parquet": "row groups",
    }
    return [
        SourceFile(
            split=file.split,
            name=file.name,
            format=format_of(file.name) or TEXT,
            access=by_suffix.get(Path(file.name).suffix.lower(), "whole"),
            size=file.size,
            used=file.used,
            fingerprint=blake3(remote.digest + file.name.encode()).digest(),
            local=None,
            open=partial(remote.open, file),
        )
        for file in remote.files
    ]


def access_of(path: Path, format_: str) -> Access:
    """Judge a file by its first bytes."""
    if format_ in (RECORDS, TEXTS):
        return "lines"
    with suppress(OSError), path.open("rb") as stream:
        head = stream.read(BLOCK_BYTES)
        if format_ == ".parquet" and head.startswith(b"PAR1"):
            return "row groups"
        text = head.decode("utf-8-sig", "replace")
        is_utf8 = not (head.startswith(UTF16_MARKS) or is_mostly_lost(text[:-1]))
        has_lines = format_ == TEXT or (
            format_ in JSON_FORMATS and "\n" in text and is_json_lines(text.lstrip())
        )
        if is_utf8 and has_lines and not head.startswith(COMPRESSION_MAGIC):
            return "lines"
    return "whole"


def _begins_with_long_record(file: DataFile, format_: str) -> bool:
    """A book may be the first of several JSON lines, and end far beyond the first bytes."""
    if format_ in (".jsonl", ".ndjson") and not file.encoding:
        with suppress(OSError, UnicodeDecodeError), file.path.open("rb") as stream:
            line = stream.readline(EXAMPLE_CHARACTERS_MAX) if stream.peek().startswith(b'{"') else b""
            return BLOCK_BYTES < len(line) < file.size and line.decode().endswith(("}\n", "}\r\n"))
    return False


def is_mostly_lost(text: str) -> bool:
    """Return whether most non-ASCII characters were lost when ``text`` was decoded as UTF-8."""
    return 2 * text.count("\N{REPLACEMENT CHARACTER}") > len(text) - len(text.encode("ascii", "ignore"))


def usable_files(
    data: UserData, report: ReadReport
) -> Iterator[tuple[Literal["train", "validation"], DataFile, str]]:
    for split, reader in data.readers():
        for file in reader.files:
            format_ = TEXT if isinstance(reader, TextFiles) else file_format(file)
            if file.size <= 0:
                report.skip(SkipReason.EMPTY, file.name)
            elif format_ is None:
                report.skip(SkipReason.NO_EXAMPLES, file.name)
            elif format_ == TEXT and not begins_like_text(file.path, file.size):
                report.skip(binary_reason(file.path), file.name)
            else:
                yield split, file, format_


def _open_unchanged(file: DataFile, total: int, fingerprint: bytes) -> BinaryIO:
    """Open a file, which may have grown. What was appended is read after the next start."""
    try:
        status = file.path.stat()
    except OSError as error:
        raise unreadable(file.path, error) from error
    is_touched = (status.st_size, status.st_mtime_ns) != (file.size, file.changed_ns)
    if is_touched and (status.st_size < file.size or file_fingerprint(file, total) != fingerprint):
        raise DataError(
            f"{printable_name(file.name)} changed while it was being read",
            why="records could be skipped or read twice",
            fix="pause the node before you edit its data: gossamer pause",
        )
    return file.path.open("rb")
