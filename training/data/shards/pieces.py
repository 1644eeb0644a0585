"""Reads the documents in some pieces of an extent. What cannot be used is counted, and ends nothing."""

from __future__ import annotations

import codecs
from collections.abc import Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.files.separators import separated
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.record_formats import Layout, layout_of
from gossamer.training.data.parsing.record_tally import CONVERT_FILE, Entry, RecordTally
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.records import BadAnswer, PreferenceData, RecordReader
from gossamer.training.data.parsing.structured_files import COLUMNAR_FORMATS, parse_line, rows_of, unwrapped
from gossamer.training.data.prepared.lines import RECORDS, TEXTS, parse_document
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.data.shards.layout import Extent
from gossamer.training.data.shards.lines import text_between, whole_lines
from gossamer.training.data.shards.sources import TEXT


class PieceReader:
    """``unpacked`` is the extent's unpacked copy, or None if it is read in place."""

    def __init__(self, extent: Extent, unpacked: Path | None, location: DataLocation) -> None:
        self._extent, self._file = extent, extent.file
        self._unpacked = unpacked
        self._size = unpacked.stat().st_size if unpacked else extent.file.size
        self._location = location
        self.report = ReadReport()
        self.tally = RecordTally(extent.file.name, self.report)
        self.records = RecordReader(location.columns, self.report)
        self.preference: PreferenceData | None = None
        """The refusal of the first record that is preference data."""

    def documents(self, pieces: Sequence[int]) -> Iterator[Document]:
        """Raises DataError, NoExamples or one of ``READ_ERRORS``."""
        if self._file.format in (RECORDS, TEXTS):
            return self._prepared(pieces)
        return self._texts(pieces) if self._file.format == TEXT else self._records(pieces)

    def _prepared(self, pieces: Sequence[int]) -> Iterator[Document]:
        with self._open() as stream:
            for piece in pieces:
                _, data = whole_lines(stream, *self._extent.piece_in(piece, self._size), self._size)
                for line in data.splitlines():
                    if parsed := parse_document(line):
                        yield parsed[0]
                    else:
                        self.report.skip(SkipReason.MALFORMED_EXAMPLE, self._file.name)

    def _texts(self, pieces: Sequence[int]) -> Iterator[Text]:
        extent = self._extent
        with self._open() as stream:
            parts = [
                text_between(stream, *extent.piece_in(piece, self._size), self._size) for piece in pieces
            ]
        for piece, text in zip(pieces, map(self._decoded, parts), strict=True):
            if isinstance(text, UnusableExample):
                self.tally.skip(self._place(piece), text)
            elif text:
                self.tally.used += 1
                ends = (extent.number + 1, piece + 1) == (extent.parts, extent.pieces)
                if "\r" in text:  # This search is far faster than that for a pair.
                    text = text.replace("\r\n", "\n").replace("\r", "\n")
                yield from separated(Text(text, ends=ends), self.report)

    def _records(self, pieces: Sequence[int]) -> Iterator[Document]:
        if self._file.format in COLUMNAR_FORMATS:
            entries = self._rows(pieces)
        else:
            entries = unwrapped(self._lines(pieces), self._layout_of, self.report)
        for entry in entries:
            try:
                if document := self.tally.document(entry, self.records):
                    yield document
            except PreferenceData as error:
                self.preference = self.preference or error
                reason = (
                    SkipReason.BAD_LABEL if isinstance(error, BadAnswer) else SkipReason.MALFORMED_EXAMPLE
                )
                self.report.skip(reason, f"{self._file.name} {entry.where}")

    def _lines(self, pieces: Sequence[int]) -> Generator[Entry]:
        places, lines = [], []
        with self._open() as stream:
            for piece in pieces:
                offset, data = whole_lines(stream, *self._extent.piece_in(piece, self._size), self._size)
                for line in data.split(b"\n"):
                    if line.strip():
                        places.append(self._near(piece) if self._unpacked else f"at byte {offset:,}")
                        lines.append(line)
                    offset += len(line) + 1
        for where, text in zip(places, map(self._decoded, lines), strict=True):
            yield Entry(where, text if isinstance(text, UnusableExample) else parse_line(text))

    def _layout_of(self, names: Iterable[str]) -> Layout:
        return layout_of(tuple(names), self._location.columns)

    def _rows(self, pieces: Sequence[int]) -> Iterator[Entry]:
        import pyarrow

        if not self._size:
            return
        with pyarrow.memory_map(str(self._unpacked)) as source:
            table = pyarrow.ipc.open_stream(source).read_all()
            names = table.schema.names
            layout = self._layout_of(names)
            for piece in pieces:
                start, end = self._extent.piece_in(piece, table.num_rows)
                for record in rows_of(names, table.slice(start, end - start).to_batches(), layout):
                    yield Entry(self._near(piece), record)

    def _place(self, piece: int) -> str:
        start = self._extent.piece_in(piece, self._size)[0]
        return self._near(piece) if self._unpacked else f"after byte {start:,}"

    def _near(self, piece: int) -> str:
        return f"at {(self._extent.number + piece / self._extent.pieces) / self._extent.parts:.2%}"

    def _open(self) -> BinaryIO:
        return self._unpacked.open("rb") if self._unpacked else self._file.open()

    def _decoded(self, data: bytes) -> str | UnusableExample:
        """UTF-16 is never read in pieces. Concatenated files leave byte-order marks at the beginnings of lines."""
        data = data.removeprefix(codecs.BOM_UTF8)
        try:
            return data.decode()
        except UnicodeDecodeError:
            if encoding := self._file.local and self._file.local.encoding:
                return data.decode(encoding, "replace")
            return UnusableExample("it is not UTF-8 text", SkipReason.UNDECODABLE_PART, fix=CONVERT_FILE)
