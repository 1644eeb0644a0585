"""Measures how many sequences one epoch of a run's data has.

The text is split as a node would split it. For a Hugging Face model, a random sample then goes through the
node's own tokenization and packing, and the result is scaled to the whole text.
"""

import contextlib
import heapq
import json
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
from blake3 import blake3

from gossamer.common.system.files import write_text
from gossamer.training.data.batches.corpus import standard_library
from gossamer.training.data.batches.labelled import LabelledData
from gossamer.training.data.documents import Document, Encoder, Text, document_bytes
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.columns import NO_COLUMNS
from gossamer.training.data.parsing.records import record_of
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import Source, is_sharded
from gossamer.training.data.shards.sample import DataSample
from gossamer.training.data.splits.held_out import HeldOutSize
from gossamer.training.inner.language_task import source_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import CustomSpec, GptSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec
from gossamer.training.spec.shared_data import first_share
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.private_records import survey_records
from gossamer.training.tokens.run_rules import with_run_rules
from gossamer.training.tokens.shards.byte_encoder import ByteEncoder
from gossamer.training.tokens.tokenization import ModelEncoder

READ_DOCUMENTS_MAX, READ_BYTES_MAX = 300_000, 256 << 20
"""Reading stops here, after some seconds, unless the exact size is needed."""
SAMPLE_DOCUMENTS_MIN, SAMPLE_DOCUMENTS_MAX, SAMPLE_BYTES_MAX = 20, 2000, 1 << 20
PIECE_CHARACTERS = 16 << 10
"""Longer texts are sampled in pieces."""
SAMPLE_SPEC = JsonlDataSpec(held_out_bytes=4096)
"""The data section under which a saved sample is read."""


class Epoch(msgspec.Struct, frozen=True, tag=True):
    sequences: float
    """Training sequences, or labelled examples."""
    held_out_bytes: int = 0
    is_partial: bool = False
    """True if only the beginning of the data was read, so that an epoch is longer."""
    sources: tuple[float, ...] = ()
    """The sequences in each source of a mixture."""
    packed: float = 0.0
    """With differential privacy, ``sequences`` counts records, which would fill this many packed sequences."""
    tokens: float = 0.0
    """Of the first source, without the padding of its sequences. Known only for a Hugging Face model."""


def measure_epoch(
    spec: RunSpec, data: DataLocation, pretrained: Pretrained | None, folder: Path, *, read_all: bool
) -> Epoch:
    """Measure ``data``. For a Hugging Face model, leave a sample at ``sample_in``. Raises DataError."""
    model = spec.model
    assert not isinstance(model, CustomSpec)
    if isinstance(model, MlpSpec):
        return Epoch(len(LabelledData.load(data.path, inputs=model.inputs, classes=model.classes).train))
    location = with_run_rules(data, spec)
    if spec.privacy and pretrained:
        return _private_epoch(spec, location, pretrained, folder)
    measure = partial(_measure_source, spec, pretrained=pretrained, folder=folder, read_all=read_all)
    others = [measure(each.source, each.location).sequences for each in location.mixed]
    first = measure(source_of(spec.data), location)  # Last, so that the sample is of this source.
    if not others:
        return first
    share = first_share(each.share for each in location.mixed)
    return msgspec.structs.replace(
        first, sequences=first.sequences / share, sources=(first.sequences, *others)
    )


def _measure_source(
    spec: RunSpec,
    source: Source | Literal["stdlib"],
    location: DataLocation,
    *,
    pretrained: Pretrained | None,
    folder: Path,
    read_all: bool,
) -> Epoch:
    model, sample = spec.model, _Sample()
    if source == "stdlib":
        train, held_out = standard_library()
        train_bytes, held_out_bytes, is_partial = sum(map(len, train)), sum(map(len, held_out)), False
        for unit in train if isinstance(model, HuggingFaceSpec) else ():
            sample.offer(Text(unit.decode(errors="replace")))
    elif is_sharded(source, location):
        return _estimated(spec, source, location, pretrained, folder)
    else:
        user_data = UserData(source, location, ReadReport())
        split = user_data.split(ReadReport(), partial(sample.reading, read_all=read_all))
        train_bytes, held_out_bytes = (
            int(split.sizes[split.train].sum()),
            int(split.sizes[split.held_out].sum()),
        )
        is_partial = sample.is_partial
        if isinstance(model, GptSpec) and user_data.has_records:
            train_bytes += int(split.train.sum())  # A newline follows each example.
    if isinstance(model, GptSpec):
        return Epoch(train_bytes / model.context, held_out_bytes, is_partial)
    assert pretrained is not None
    with contextlib.closing(
        ModelEncoder(pretrained, plain_completions=location.plain_completions)
    ) as encoder:
        sequences, tokens = _scaled(sample.documents(), train_bytes, encoder, spec, folder)
    return Epoch(sequences, held_out_bytes, is_partial, tokens=tokens)


def _estimated(
    spec: RunSpec, source: Source, location: DataLocation, pretrained: Pretrained | None, folder: Path
) -> Epoch:
    """Estimate an epoch of large data from a few of its shards."""
    data, sample = DataSample.of(source, location, ReadReport()), _Sample()
    for document in data.documents:
        sample.offer(document)
    share, bytes_max = location.held_out
    held_out_bytes = min(bytes_max or 0, data.validation_bytes or round(share * data.text_bytes))
    train_bytes = data.text_bytes - (0 if data.validation_bytes else held_out_bytes)
    encoder: Encoder = ByteEncoder(has_records=source == "jsonl")
    if pretrained is not None:
        encoder = ModelEncoder(pretrained, plain_completions=location.plain_completions)
    with contextlib.closing(encoder):
        sequences, tokens = _scaled(sample.documents(), train_bytes, encoder, spec, folder)
    return Epoch(sequences, held_out_bytes, tokens=tokens)


def _private_epoch(spec: RunSpec, location: DataLocation, pretrained: Pretrained, folder: Path) -> Epoch:
    records, sample = survey_records(spec, location), _Sample()
    train_bytes = records.public_count * sum(map(sample.offer, records.sample)) / len(records.sample)
    with contextlib.closing(
        ModelEncoder(pretrained, plain_completions=location.plain_completions)
    ) as encoder:
        packed, tokens = _scaled(sample.documents(), train_bytes, encoder, spec, folder)
    return Epoch(records.public_count, records.held_out_bytes, packed=packed, tokens=tokens)


def sample_in(folder: Path, spec: RunSpec) -> DataLocation:
    location = with_run_rules(DataLocation(folder / "sample.jsonl", cache=folder / "tokens"), spec)
    return replace(location, held_out=HeldOutSize(share=0), columns=NO_COLUMNS)


def save_sample(documents: Iterable[Document], folder: Path, spec: RunSpec) -> DataLocation:
    location = sample_in(folder, spec)
    assert location.path is not None
    write_text(location.path, "".join(json.dumps(record_of(document)) + "\n" for document in documents))
    return location


def _scaled(
    documents: list[Document], train_bytes: float, encoder: Encoder, spec: RunSpec, folder: Path
) -> tuple[float, float]:
    """Return the sequences and the tokens in ``train_bytes`` of text like ``documents``."""
    assert isinstance(spec.model, GptSpec | HuggingFaceSpec)
    location = save_sample(documents, folder, spec)
    tokens = TokenData.prepare("jsonl", location, encoder, held_out_bytes=SAMPLE_SPEC.held_out_bytes)
    sequences = tokens.batches(part=None, context=spec.model.context, batch=1, seed=b"")
    sample_bytes = sum(len(document_bytes(document)) for document in documents)
    return train_bytes * (len(sequences) / sample_bytes), train_bytes * (sequences.tokens / sample_bytes)


class _Sample:
    """A uniform sample of bounded size: the distinct documents with the highest hashes."""

    def __init__(self) -> None:
        self._documents: dict[bytes, Document] = {}
        self._heap: list[tuple[bytes, int]] = []
        self._bytes = 0
        self._floor = b""
        """The highest hash that was dropped."""
        self.is_partial = False
        """True if reading stopped before the end of the data."""

    def documents(self) -> list[Document]:
        return list(self._documents.values())

    def reading(self, documents: Iterator[Document], *, read_all: bool) -> Iterator[Document]:
        """Yield ``documents`` and sample them. Unless ``read_all`` is set, stop at the limits."""
        size = 0
        for count, document in enumerate(documents, start=1):
            size += self.offer(document)
            yield document
            if not read_all and (count >= READ_DOCUMENTS_MAX or size >= READ_BYTES_MAX):
                self.is_partial |= next(documents, None) is not None
                return

    def offer(self, document: Document) -> int:
        """Consider ``document`` for the sample, and return its size in bytes."""
        if isinstance(document, Text) and len(document.text) > PIECE_CHARACTERS:
            starts = range(0, len(document.text), PIECE_CHARACTERS)
            return sum(self.offer(Text(document.text[at : at + PIECE_CHARACTERS])) for at in starts)
        text = document_bytes(document)
        key = blake3(text).digest(length=8)
        if key > self._floor and key not in self._documents:
            self._documents[key] = document
            self._bytes += len(text)
            heapq.heappush(self._heap, (key, len(text)))
            self._trim()
        return len(text)

    def _trim(self) -> None:
        while len(self._heap) > (
            SAMPLE_DOCUMENTS_MIN if self._bytes > SAMPLE_BYTES_MAX else SAMPLE_DOCUMENTS_MAX
        ):
            self._floor, size = heapq.heappop(self._heap)
            del self._documents[self._floor]
            self._bytes -= size
