"""Reads all of the user's files once, in bounded memory, and yields their documents as lines.

The documents come from the readers that training uses: that of whole files for small data, and that of excerpts for
large text, which is faster.
"""

import io
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import chain, pairwise
from operator import attrgetter
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.text_files import TextFiles, unreadable
from gossamer.training.data.files.undecodable import UndecodableFiles
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.record_formats import layout_of
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.records import RecordReader
from gossamer.training.data.parsing.structured_files import PROBE_BYTES, StructuredFiles, parse_line
from gossamer.training.data.prepared.lines import RECORDS, TEXTS, line_of, lines_in_parts, lines_of_texts
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import Source, is_sharded
from gossamer.training.data.shards.layout import RECORD_PIECE_BYTES, Extent
from gossamer.training.data.shards.lines import whole_lines
from gossamer.training.data.shards.pieces import END, PieceReader
from gossamer.training.data.shards.sources import TEXT, SourceFile, local_sources

BATCH_BYTES, BATCH_DOCUMENTS = 1 << 20, 1024

Split = Literal["train", "validation"]


class Batch(NamedTuple):
    split: Split
    suffix: str
    lines: list[bytes]
    documents: Sequence[Document] = ()
    """The documents of the lines, unless all of them are texts."""


def convert(source: Source, location: DataLocation, report: ReadReport) -> Iterator[Batch]:
    """Raises DataError if the files cannot be read, or are refused."""
    data = UserData(source, location, report)
    if is_sharded(source, replace(location, may_shard=True), is_tokenized=True):
        records = RecordReader(location.columns, report)
        files, undecodable = local_sources(data, report), UndecodableFiles()
        for file in files:
            try:
                yield from _large_file(file, location, records, undecodable, report)
            except READ_ERRORS as error:
                raise unreadable(data.root / file.name, error) from error
        undecodable.check(sum(file.size for file in files) - sum(undecodable.sizes.values()))
        records.finish()
        return
    data.report_plan(report)
    for number, (split, reader) in enumerate(data.readers()):
        suffix = TEXTS if isinstance(reader, TextFiles) else RECORDS
        yield from _batches(split, suffix, reader.documents(report, required=number == 0))


def _batches(split: Split, suffix: str, documents: Iterable[Document]) -> Iterator[Batch]:
    lines: list[bytes] = []
    batch: list[Document] = []
    size = 0
    for document in documents:
        is_plain = suffix == TEXTS and isinstance(document, Text)
        for line in lines_in_parts(document) if is_plain else (line_of(document),):  # type: ignore[arg-type]
            lines.append(line)
            size += len(line)
        batch.append(document)
        if size >= BATCH_BYTES or len(batch) == BATCH_DOCUMENTS:
            yield _batch(split, suffix, lines, batch)
            lines, batch, size = [], [], 0
    if batch:
        yield _batch(split, suffix, lines, batch)


def _batch(split: Split, suffix: str, lines: list[bytes], documents: list[Document]) -> Batch:
    return Batch(split, suffix, lines, () if all(isinstance(each, Text) for each in documents) else documents)


def _large_file(
    file: SourceFile,
    location: DataLocation,
    records: RecordReader,
    undecodable: UndecodableFiles,
    report: ReadReport,
) -> Iterator[Batch]:
    assert file.local is not None
    if file.format == TEXT and file.is_read_in_place:
        return _batches(file.split, TEXTS, _text_pieces(file, location, report))
    if file.format == TEXT:
        texts = TextFiles(file.local.path, [file.local])
        texts.undecodable = undecodable
        return _batches(file.split, TEXTS, texts.convert(report))
    if file.is_read_in_place and (decoder := _decoder_for(file, location)):
        return _text_records(file, decoder, location, records, report)
    reader = StructuredFiles(file.local.path, [file.local], location.columns)
    reader.undecodable = undecodable
    return _batches(file.split, RECORDS, reader.convert(records, report))


def _text_pieces(file: SourceFile, location: DataLocation, report: ReadReport) -> Iterator[Document]:
    extent = Extent(file, 0, 1)
    reader = PieceReader(extent, None, location)
    texts = (document for _, _, document in reader.numbered(range(extent.pieces)))
    for text, following in pairwise(chain(texts, [None])):
        if isinstance(text, Text) and text is not END:
            yield Text(text.text) if following is END else text
    if reader.tally.used:
        reader.tally.check()
    report.add(reader.report.counts())


def _text_records(
    file: SourceFile,
    decoder: msgspec.json.Decoder[Any],
    location: DataLocation,
    records: RecordReader,
    report: ReadReport,
) -> Iterator[Batch]:
    """Convert JSON Lines a block at a time. The usual reader takes the first block, and any with an unusual line."""
    extent = Extent(file, 0, 1)
    reader = PieceReader(extent, None, location)
    for pieces in _ranges(extent.pieces, BATCH_BYTES // RECORD_PIECE_BYTES):
        start, end = extent.piece_in(pieces[0], file.size)[0], extent.piece_in(pieces[-1], file.size)[1]
        with file.open() as stream:
            texts = _texts_in(whole_lines(stream, start, end, file.size)[1], decoder) if start else None
        if texts is None:
            yield from _batches(file.split, RECORDS, reader.documents(pieces))
        elif texts:
            reader.tally.used += len(texts)
            yield Batch(file.split, RECORDS, [lines_of_texts(texts)])
    if reader.preference:
        raise reader.preference
    if reader.tally.used:
        reader.tally.check()
    records.include(reader.records)
    report.add(reader.report.counts())


def _texts_in(block: bytes, decoder: msgspec.json.Decoder[Any]) -> list[str] | None:
    try:
        texts = list(map(attrgetter("text"), map(decoder.decode, io.BytesIO(block))))
    except ValueError, RecursionError:
        return None
    return None if any(map(str.isspace, texts)) else texts


def _decoder_for(file: SourceFile, location: DataLocation) -> msgspec.json.Decoder[Any] | None:
    """Return a decoder for records with exactly the keys of the first, if that is a text."""
    with file.open() as stream:
        first = parse_line(stream.readline(PROBE_BYTES).decode("utf-8-sig", "replace"))
    if isinstance(first, UnusableExample):
        return None
    formats = layout_of(tuple(first), location.columns).formats
    key = formats[0].slots.get("text") if formats else None
    return _decoder(key, tuple(each for each in first if each != key)) if key else None


@lru_cache(16)
def _decoder(key: str, ignored: tuple[str, ...]) -> msgspec.json.Decoder[Any] | None:
    names = {f"ignored_{number}": name for number, name in enumerate(ignored)}
    fields = [("text", Annotated[str, msgspec.Meta(min_length=1)]), *((name, msgspec.Raw) for name in names)]
    try:
        kind = msgspec.defstruct(
            "Record", fields, rename=names | {"text": key}, forbid_unknown_fields=True, gc=False
        )
    except ValueError:  # A key has a character that msgspec does not allow in names.
        return None
    return msgspec.json.Decoder(kind)


def _ranges(count: int, size: int) -> Iterator[range]:
    return (range(first, min(count, first + size)) for first in range(0, count, size))
