"""Finds the files in a data directory, never a node's own, and streams text files as documents."""

from __future__ import annotations

import copy
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TextIO

from gossamer.training.data.documents import DECODE_TOKENS, DataError, Document, Text
from gossamer.training.data.files.encodings import (
    BLOCK,
    READ_ERRORS,
    content_head,
    is_tar,
    open_text,
    sniff_file,
)
from gossamer.training.data.files.folder_walk import walk
from gossamer.training.data.files.separators import separated
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name

SECTION_CHARACTERS = 1 << 20
"""Longer files are read as several documents."""

_COMPRESSION_SUFFIX = re.compile(r"\.(gz|zstd?|xz|bz2)$", re.IGNORECASE)
TOKEN_SUFFIXES = (".bin", ".npy", ".ds")
"""Tokenized corpora, as nanoGPT, Megatron, OLMo and datatrove write them."""
UNPACK_TAR = "unpack it with tar -xf FILE, and pass the folder"
ADVICE_FILES_MAX = 16
FORMAT_ADVICE = (
    ((".xlsx", ".xls", ".ods"), "save the sheet as CSV in UTF-8, and pass that file"),
    (
        (".docx", ".odt", ".rtf", ".epub"),
        "save the document as plain text in UTF-8, for example: pandoc FILE -t plain -o text.txt",
    ),
    ((".pdf",), "save the PDF as plain text in UTF-8, for example: pdftotext FILE text.txt"),
    (
        (".doc", ".pages", ".pptx", ".mobi", ".azw3"),
        "save the document as plain text in UTF-8, and pass that file",
    ),
    (
        (".zip", ".tar.gz", ".tgz", ".tar.xz", ".tar.bz2", ".tar.zst", ".tar", ".7z", ".rar"),
        "unpack it, and pass the folder",
    ),
    ((".xz", ".bz2", ".lz4", ".lzma", ".lz", ".br"), "decompress it, and pass the result"),
    (TOKEN_SUFFIXES, DECODE_TOKENS),
    ((".npz",), "pass the file of labelled examples directly: --data FOLDER/FILE.npz"),
)


class DataFile(NamedTuple):
    """A data file, with the size and modification time used to detect changes."""

    path: Path
    name: str
    size: int
    changed_ns: int
    detected_format: str | None = None
    """The format of its records, if the name does not end in it."""


def uncompressed_name(name: str) -> str:
    return _COMPRESSION_SUFFIX.sub("", name)


def find_files(root: Path, exclude: Path | None, report: ReadReport) -> list[DataFile]:
    """Return the file ``root``, or the data files below it. ``exclude`` is the node's home. Raises DataError."""
    try:
        return [DataFile(*file) for file in walk(root, exclude, report)]
    except OSError as error:
        raise unreadable(root, error) from error


def unreadable(path: Path, error: Exception) -> DataError:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    return DataError(
        f"cannot read {printable_name(path)}: {reason}",
        why="without data there is nothing to train on",
        fix="pass an existing, readable file or folder"
        if isinstance(error, OSError) and error.errno
        else "the file is damaged: remove it or write it again",
    )


@dataclass(frozen=True, slots=True)
class TextFile:
    path: Path
    size: int
    encoding: str

    @classmethod
    def detect(cls, file: DataFile, report: ReadReport) -> TextFile | None:
        """Detect the encoding of ``file``. If it is not text, add the reason to ``report`` and return None."""
        if file.size <= 0:
            report.skip(SkipReason.EMPTY if file.size == 0 else SkipReason.NO_TEXT, file.name)
            return None
        try:
            detected = sniff_file(file.path, file.size)
        except READ_ERRORS as error:
            detected = SkipReason.of_failure(error)
        if isinstance(detected, SkipReason):
            report.skip(detected, file.name)
            return None
        if detected.suspected:
            report.skip(SkipReason.CODE_PAGE, f"{file.name}, probably {detected.suspected}")
            return None
        if detected.encoding == "cp1252":
            report.read_as_western(f'{file.name} with "{detected.sample}"' if detected.sample else file.name)
        if detected.damaged:
            report.repaired(file.name)
        return cls(file.path, file.size, detected.encoding)

    def open(self) -> TextIO:
        return open_text(self.path, self.size, self.encoding)

    def documents(self) -> Iterator[Text]:
        with self.open() as stream:
            buffered = ""
            while block := stream.read(BLOCK):
                buffered += block
                while len(buffered) > SECTION_CHARACTERS:
                    end = line_end(buffered, 0, SECTION_CHARACTERS)
                    yield Text(buffered[:end], ends=False)
                    buffered = buffered[end:]
            if buffered:
                yield Text(buffered)


class FileSource(ABC):
    """Files as a re-readable source of documents. Each file's encoding is detected only once."""

    def __init__(self, root: Path, files: list[DataFile]) -> None:
        self._root = root
        self.files = files
        self._opened: dict[Path, TextFile | None] = {}

    @abstractmethod
    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]: ...

    def used_files(self) -> Iterator[DataFile]:
        """Yield the files that have a document. Raises DataError."""
        for file in self.files:
            alone = copy.copy(self)
            alone.files = [file]
            if any(True for _ in alone.documents(ReadReport(), required=False)):
                yield file

    def _format_advice(self) -> str:
        if any(is_tar(content_head(file.path)) for file in self.files[:ADVICE_FILES_MAX]):
            return UNPACK_TAR
        names = (file.name.lower() for file in self.files)
        return next((fix for name in names for suffixes, fix in FORMAT_ADVICE if name.endswith(suffixes)), "")

    def _detect(self, file: DataFile, report: ReadReport) -> TextFile | None:
        if file.path not in self._opened:
            self._opened[file.path] = TextFile.detect(file, report)
        return self._opened[file.path]


class TextFiles(FileSource):
    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]:
        """Yield the documents of every text file. Raises DataError if there are none and they are ``required``."""
        files_before = report.files
        for file in self.files:
            if (text := self._detect(file, report)) is None:
                continue
            try:
                yield from _counted(self._texts(text, report), file, report)
            except READ_ERRORS as error:
                raise unreadable(file.path, error) from error
        if required and report.files == files_before:
            raise self.why_empty(report)

    def _texts(self, file: TextFile, report: ReadReport) -> Iterator[Text]:
        for section in file.documents():
            yield from separated(section, report)

    def why_empty(self, report: ReadReport) -> DataError:
        return DataError(
            f"there is no text in {printable_name(self._root)}",
            why=f"left out: {report.skipped}"
            if report.skipped
            else "it is empty, or has only hidden files and the node's own files",
            fix=self._format_advice() or "put text files there, or pass another file or folder",
        )


def _counted(texts: Iterator[Text], file: DataFile, report: ReadReport) -> Iterator[Text]:
    previous = None
    for text in texts:
        report.files += previous is None
        report.documents += previous is None or previous.ends
        previous = text
        yield text
    if previous is None:
        report.skip(SkipReason.EMPTY, file.name)


def line_end(text: str, start: int, end: int) -> int:
    """Return where to cut ``text`` in the second half of ``start:end``: after a line, else a word, else at ``end``."""
    middle = (start + end + 1) // 2
    return text.rfind("\n", middle, end) + 1 or text.rfind(" ", middle, end) + 1 or end
