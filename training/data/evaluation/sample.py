"""Chooses the documents on which models are scored. The choice depends only on the data, and not on any model."""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.formatting import format_bytes
from gossamer.training.data.documents import (
    Completion,
    Conversation,
    DataError,
    Document,
    Text,
    document_bytes,
)
from gossamer.training.data.evaluation.variants import Pair
from gossamer.training.data.files.text_files import line_end
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import Source, is_sharded
from gossamer.training.data.shards.layout import SAMPLE_SHARDS
from gossamer.training.data.shards.sample import open_outside_run

SAMPLE_BYTES, SAMPLE_BYTES_MAX = 1 << 20, 32 << 20
FILE_BYTES_MAX = 60 << 20
"""A message to a trainer holds no more."""
PIECES_MIN, PIECE_CHARACTERS_MIN = 32, 256
"""If the data is larger than the sample, texts are cut so that the sample comes from this many places."""


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """What models are scored on, in a form that another process can receive."""

    texts: list[str] = []
    conversations: list[Conversation] = []
    completions: list[Completion] = []
    pairs: list[Pair] = []

    @classmethod
    def of(cls, documents: Sequence[Document], pairs: Sequence[Pair] = ()) -> Sample:
        return cls(
            texts=[each.text for each in documents if isinstance(each, Text)],
            conversations=[each for each in documents if isinstance(each, Conversation)],
            completions=[each for each in documents if isinstance(each, Completion)],
            pairs=list(pairs),
        )

    def write(self, file: Path) -> None:
        file.write_bytes(msgspec.msgpack.encode(self))

    @classmethod
    def read(cls, file: Path) -> Sample:
        """Raises DataError."""
        try:
            with file.open("rb") as stream:
                return msgspec.msgpack.decode(stream.read(FILE_BYTES_MAX), type=cls)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise DataError(
                "the node cannot read the data to score",
                why=str(error),
                fix="pass a lower --bytes, or stop the node and repeat the command",
            ) from error


def sample_documents(
    source: Source, location: DataLocation, bytes_max: int, report: ReadReport
) -> list[Document]:
    """Return all documents, or about ``bytes_max`` of them. Validation files take the place of the others.

    ``report`` says what was left out. Raises GossamerError.
    """
    bytes_max = min(bytes_max, SAMPLE_BYTES_MAX)
    documents, total = _lowest_hashes(_candidates(source, location, bytes_max, report), bytes_max)
    if total > bytes_max:
        report.note(f"only a sample of about {format_bytes(bytes_max)} is scored, which --bytes changes")
    return documents


def training_documents(source: Source, location: DataLocation) -> Iterator[Document]:
    """Yield the documents that a run reads or, of large data, those of its first excerpts. Raises GossamerError."""
    if not is_sharded(source, location):
        yield from UserData(source, location, ReadReport()).documents(ReadReport())
        return
    with open_outside_run(source, location, ReadReport()) as sharded:
        shards = sharded.train.first_shards(ReadReport())
        for _, documents in islice(shards, SAMPLE_SHARDS if location.remote else None):
            yield from documents


def validation_texts(source: Source, location: DataLocation, size: int) -> list[str]:
    """Return the texts of the local validation files if they have exactly ``size`` bytes, and otherwise none."""
    texts: list[str] = []
    with suppress(DataError):  # The files have moved since they were tokenized.
        readers = () if location.remote else UserData(source, location, ReadReport()).plan.validation
        for document in (
            each for reader in readers for each in reader.documents(ReadReport(), required=False)
        ):
            if not isinstance(document, Text) or (size := size - len(document.text.encode())) < 0:
                return []
            texts.append(document.text)
    return [] if size else texts


def _candidates(
    source: Source, location: DataLocation, bytes_max: int, report: ReadReport
) -> Iterator[Document]:
    has_validation = "only the validation files are scored"
    if not is_sharded(source, location):
        data = UserData(source, location, report)
        readers = [reader for split, reader in data.readers() if split == "validation" and reader.files]
        if readers:
            report.note(has_validation)
            yield from (each for reader in readers for each in reader.documents(report))
        else:
            yield from data.documents(report)
        return
    with open_outside_run(source, location, report) as sharded:
        if len(sharded.validation):
            report.note(has_validation)
        size = 0
        for _, documents in (sharded.validation or sharded.train).first_shards(report):
            yield from documents
            if (size := size + sum(len(document_bytes(each)) for each in documents)) > bytes_max:
                return


def _lowest_hashes(documents: Iterable[Document], bytes_max: int) -> tuple[list[Document], int]:
    """Return the sample, and the size of all ``documents``. Texts stay whole if everything fits."""
    whole, kept = list[Document](), list[tuple[int, int, int, Document]]()
    total = size = 0
    for document in documents:
        for piece in _pieces(document, max(PIECE_CHARACTERS_MIN, bytes_max // PIECES_MIN)):
            text = document_bytes(piece)
            heapq.heappush(kept, (-int.from_bytes(blake3(text).digest(8)), total, len(text), piece))
            total, size = total + len(text), size + len(text)
            while len(kept) > 1 and size > bytes_max:
                size -= heapq.heappop(kept)[2]
        if total <= bytes_max:
            whole.append(document)
    return (whole if total <= bytes_max else [entry[-1] for entry in sorted(kept)]), total


def _pieces(document: Document, characters: int) -> Iterator[Document]:
    if not isinstance(document, Text):
        yield from [document] if document_bytes(document) else []
        return
    text, start = document.text, 0
    while start < len(text):
        end = line_end(text, start, start + characters) if start + characters < len(text) else len(text)
        yield Text(text[start:end])
        start = end
