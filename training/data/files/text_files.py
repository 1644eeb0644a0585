"""Finds the files in a data directory, never a node's own, and streams text files as documents."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TextIO

from gossamer.common.user_text import UndecodableText, text_stream
from gossamer.training.data.documents import DECODE_TOKENS, DataError, Document, Text
from gossamer.training.data.files.encodings import (
    BLOCK,
    READ_ERRORS,
    content_head,
    is_tar,
    open_decompressed,
    why_not_text,
)
from gossamer.training.data.files.folder_walk import walk
from gossamer.training.data.files.separators import separated
from gossamer.training.data.files.undecodable import UndecodableFiles
from gossamer.training.data.growth import Overgrown
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name

SECTION_CHARACTERS = 1 << 20
"""Longer files are read as several documents."""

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
    encoding: str | None = None
    """Set if it is known, and damaged bytes are to be replaced. Otherwise the file must decode without error."""


def find_files(root: Path, exclude: Path | None, report: ReadReport) -> list[DataFile]:
    """Return the file ``root``, or the data files below it. ``exclude`` is the node's home. Raises DataError."""
    try:
        return [DataFile(*file) for file in walk(root, exclude, report)]
    except OSError as error:
        raise unreadable(root, error) from error


def unreadable(path: Path, error: Exception) -> DataError:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    why, fix = "without data there is nothing to train on", "the file is damaged: remove it or write it again"
    if isinstance(error, Overgrown):
        why = "it could fill the memory or the disk"
        fix = "remove it, or if it is text, save it as an uncompressed .jsonl or .txt file"
    elif isinstance(error, OSError) and error.errno:
        fix = "pass an existing, readable file or folder"
    return DataError(f"cannot read {printable_name(path)}: {reason}", why=why, fix=fix)


@dataclass(frozen=True, slots=True)
class TextFile:
    path: Path
    size: int
    encoding: str | None = None
    """As in ``DataFile``."""

    @classmethod
    def of(cls, file: DataFile) -> TextFile:
        return cls(file.path, file.size, file.encoding)

    @classmethod
    def checked(cls, file: DataFile, report: ReadReport, undecodable: UndecodableFiles) -> TextFile | None:
        """If ``file`` is not text or does not decode, add the reason to ``report`` and return None."""
        try:
            reason = cls.of(file).why_not_text()
        except UndecodableText as error:
            undecodable.add(file.path, file.name, file.size, error, report)
            return None
        except READ_ERRORS as error:
            reason = SkipReason.of_failure(error)
        if reason:
            report.skip(reason, file.name)
            return None
        if file.encoding:
            report.note(f"read as {file.encoding}, as when the run began", file.name)
        return cls.of(file)

    @classmethod
    def to_examine(cls, file: DataFile) -> TextFile | None:
        """Return a file whose text is never learned, so that it need not decode."""
        return cls.checked(file._replace(encoding=file.encoding or "utf-8"), ReadReport(), UndecodableFiles())

    def why_not_text(self) -> SkipReason | None:
        """Raises UndecodableText, or another of ``READ_ERRORS``."""
        if self.size <= 0:
            return SkipReason.EMPTY if self.size == 0 else SkipReason.NO_TEXT
        return why_not_text(self.path, self.size, *self._decoding)

    def open(self) -> TextIO:
        return text_stream(open_decompressed(self.path, self.size), *self._decoding)

    @property
    def _decoding(self) -> tuple[str, str]:
        return ("replace", self.encoding) if self.encoding else ("strict", "utf-8")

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
    """Files as a re-readable source of documents. Each file is checked only once."""

    def __init__(self, root: Path, files: list[DataFile]) -> None:
        self._root = root
        self.files = files
        self._opened: dict[Path, TextFile | None] = {}
        self.undecodable = UndecodableFiles()

    @abstractmethod
    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]: ...

    def _format_advice(self) -> str:
        if any(is_tar(content_head(file.path)) for file in self.files[:ADVICE_FILES_MAX]):
            return UNPACK_TAR
        names = (file.name.lower() for file in self.files)
        return next((fix for name in names for suffixes, fix in FORMAT_ADVICE if name.endswith(suffixes)), "")

    def _checked(self, file: DataFile, report: ReadReport) -> TextFile | None:
        if file.path not in self._opened:
            self._opened[file.path] = TextFile.checked(file, report, self.undecodable)
        return self._opened[file.path]

    def _check_decoded(self) -> None:
        self.undecodable.check(sum(file.size for file in self._opened.values() if file))


class TextFiles(FileSource):
    def documents(self, report: ReadReport, *, required: bool = True) -> Iterator[Document]:
        """Yield the documents of every text file. Raises DataError if there are none and they are ``required``."""
        files_before = report.files
        yield from self.convert(report)
        self._check_decoded()
        if required and report.files == files_before:
            raise self.why_empty(report)

    def convert(self, report: ReadReport) -> Iterator[Document]:
        """Like ``documents``, without the checks that concern all files together."""
        for file in self.files:
            if (text := self._checked(file, report)) is None:
                continue
            try:
                yield from _counted(self._texts(text, report), file, report)
            except READ_ERRORS as error:
                raise unreadable(file.path, error) from error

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
