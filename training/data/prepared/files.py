"""Reads the files of prepared documents that a member has in a run's folder."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gossamer.training.data.documents import DataError, Document, Text
from gossamer.training.data.files.text_files import DataFile, FileSource, unreadable
from gossamer.training.data.prepared.lines import RECORDS, TEXTS, parse_document
from gossamer.training.data.read_report import ReadReport, SkipReason

_NAME = re.compile(rf"(train|validation)-\d{{5}}({re.escape(RECORDS)}|{re.escape(TEXTS)})")
LINE_BYTES_MAX = 512 << 20


def prepared_files(folder: Path) -> list[DataFile]:
    """Return the files in ``folder`` if they are prepared documents. The rules for a user's files do not apply."""
    files = []
    with suppress(OSError):
        for path in sorted(folder.glob("*-?????.*")):
            if _NAME.fullmatch(path.name):
                status = path.stat()
                files.append(DataFile(path, path.name, status.st_size, status.st_mtime_ns, path.suffix))
    return files


def is_prepared(file: DataFile) -> bool:
    return file.detected_format in (RECORDS, TEXTS)


class PreparedFiles(FileSource):
    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]:
        """Raises DataError if a file is unreadable, or if there are no documents and they are ``required``."""
        is_empty = True
        for file in self.files:
            report.files += 1
            try:
                for document in _documents(file, report):
                    report.documents += not isinstance(document, Text) or document.ends
                    is_empty = False
                    yield document
            except OSError as error:
                raise unreadable(file.path, error) from error
        if required and is_empty:
            raise DataError(
                "the data of this run cannot be used",
                why="its files hold no documents",
                fix="ask the run's founder for an invite to a new run",
            )


def _documents(file: DataFile, report: ReadReport) -> Iterator[Document]:
    parts: list[str] = []
    with file.path.open("rb") as stream:
        for line in iter(lambda: stream.readline(LINE_BYTES_MAX), b""):
            match parse_document(line):
                case Text(text), True:
                    parts.append(text)
                case Text(text, ends), False:
                    yield Text("".join([*parts, text]), ends)
                    parts.clear()
                case document, _:
                    yield document
                case None:
                    report.skip(SkipReason.MALFORMED_EXAMPLE, file.name)
