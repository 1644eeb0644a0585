"""Reads the documents in some pieces of an extent. What cannot be used is counted, and ends nothing."""

import codecs
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import BinaryIO

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.files.separators import begins_with_separator, separated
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

END = Text("")
"""Says that the text of the previous piece has ended."""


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
        return (document for _, _, document in self.numbered(pieces) if document is not END)

    def numbered(self, pieces: Sequence[int]) -> Iterator[tuple[int, int, Document]]:
        """Yield each document after its piece and its number there. ``END`` counts as one."""
        with ExitStack() as stack:
            read = self._reader(stack)
            for piece in pieces:
                for number, document in enumerate(read(piece)):
                    yield piece, number, document

    def _reader(self, stack: ExitStack) -> Callable[[int], Iterable[Document]]:
        if self._file.format in COLUMNAR_FORMATS:
            return self._table(stack) if self._size else lambda _: ()
        stream = stack.enter_context(self._unpacked.open("rb") if self._unpacked else self._file.open())
        if self._file.format in (RECORDS, TEXTS):
            return partial(self._prepared, stream)
        return partial(self._texts if self._file.format == TEXT else self._lines, stream)

    def _prepared(self, stream: BinaryIO, piece: int) -> Iterator[Document]:
        _, data = whole_lines(stream, *self._extent.piece_in(piece, self._size), self._size)
        for line in data.splitlines():
            if parsed := parse_document(line):
                yield parsed[0]
            else:
                self.report.skip(SkipReason.MALFORMED_EXAMPLE, self._file.name)

    def _texts(self, stream: BinaryIO, piece: int) -> Iterator[Text]:
        extent = self._extent
        text = self._decoded(text_between(stream, *extent.piece_in(piece, self._size), self._size))
        ends = (extent.number + 1, piece + 1) == (extent.parts, extent.pieces)
        if isinstance(text, UnusableExample):
            self.tally.skip(self._place(piece), text)
        elif text:
            self.tally.used += 1
            if "\r" in text:  # This search is far faster than that for a pair.
                text = text.replace("\r\n", "\n").replace("\r", "\n")
            if begins_with_separator(text):
                yield END
            yield from self._separated(Text(text, ends=ends))
        elif ends:
            yield END

    def _separated(self, text: Text) -> Iterator[Text]:
        return separated(text, self.report)

    def _records(self, entries: Iterable[Entry]) -> Iterator[Document]:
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

    def _lines(self, stream: BinaryIO, piece: int) -> Iterable[Document]:
        offset, data = whole_lines(stream, *self._extent.piece_in(piece, self._size), self._size)
        entries = self._entries(piece, offset, data)
        return self._records(unwrapped(entries, self._layout_of, self.report)) if data else ()

    def _entries(self, piece: int, offset: int, data: bytes) -> Generator[Entry]:
        for line in data.split(b"\n"):
            if line.strip():
                where, text = (
                    self._near(piece) if self._unpacked else f"at byte {offset:,}",
                    self._decoded(line),
                )
                yield Entry(where, text if isinstance(text, UnusableExample) else parse_line(text))
            offset += len(line) + 1

    def _layout_of(self, names: Iterable[str]) -> Layout:
        return layout_of(tuple(names), self._location.columns)

    def _table(self, stack: ExitStack) -> Callable[[int], Iterable[Document]]:
        import pyarrow

        table = pyarrow.ipc.open_stream(
            stack.enter_context(pyarrow.memory_map(str(self._unpacked)))
        ).read_all()
        names = table.schema.names
        layout = self._layout_of(names)

        def read(piece: int) -> Iterator[Document]:
            start, end = self._extent.piece_in(piece, table.num_rows)
            rows = rows_of(names, table.slice(start, end - start).to_batches(), layout)
            return self._records(Entry(self._near(piece), record) for record in rows)

        return read

    def _place(self, piece: int) -> str:
        start = self._extent.piece_in(piece, self._size)[0]
        return self._near(piece) if self._unpacked else f"after byte {start:,}"

    def _near(self, piece: int) -> str:
        return f"at {(self._extent.number + piece / self._extent.pieces) / self._extent.parts:.2%}"

    def _decoded(self, data: bytes) -> str | UnusableExample:
        """UTF-16 is never read in pieces. Concatenated files leave byte-order marks at the beginnings of lines."""
        data = data.removeprefix(codecs.BOM_UTF8)
        try:
            return data.decode()
        except UnicodeDecodeError:
            if encoding := self._file.local and self._file.local.encoding:
                return data.decode(encoding, "replace")
            return UnusableExample("it is not UTF-8 text", SkipReason.UNDECODABLE_PART, fix=CONVERT_FILE)
