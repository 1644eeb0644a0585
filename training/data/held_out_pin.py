"""Keeps a run's held-out records the same when its data changes. A new choice could include trained ones."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec
from blake3 import blake3
from msgspec import structs

from gossamer.training.data.documents import Completion, Conversation, Document, Text, document_bytes
from gossamer.training.data.files.fingerprints import content_of
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadProgress, ReadReport
from gossamer.training.data.shards.documents import ShardedData, Shards, Source, is_sharded
from gossamer.training.data.shards.sample import open_outside_run
from gossamer.training.data.splits.held_out import (
    PASSAGE_CHARACTERS_MAX,
    PASSAGE_CHARACTERS_MIN,
    HeldKeys,
    HeldOutSize,
    Passage,
    Split,
    cut_around,
    passages_of,
)
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap

PREFIX, INHERITED = "held-out-", "inherited"
"""The beginning of a pin's name, and the subfolder of the notes for those of the run that this one continues."""
SAMPLE_SHARE_MAX = 0.5
"""At most this much of a sample of large data is held out."""
SAMPLE_TEXT_BYTES_MAX = 64 << 20
SEARCHED_TEXTS_MAX = 1024
EXPECTED_MATCHES_MIN = 8
"""A sample that should have had this many of the held-out records, and has none, is of other data."""


class HeldOutPin(msgspec.Struct, frozen=True):
    content: bytes
    """Identifies the data from which the records were chosen. Empty if an earlier run chose them."""
    whole_max: int
    texts: list[Text]
    conversations: list[Conversation]
    completions: list[Completion]
    overlap: Overlap = NO_OVERLAP
    withheld: frozenset[int] = msgspec.field(default=frozenset(), name="withheld_folded")
    """The hashes of the held-out texts that must not be trained, in whatever document they are."""

    @classmethod
    def of(cls, content: bytes, whole_max: int, passages: Iterable[Passage]) -> HeldOutPin:
        documents = [passage.document for passage in passages]
        return cls(
            content,
            whole_max,
            [each for each in documents if isinstance(each, Text)],
            [each for each in documents if isinstance(each, Conversation)],
            [each for each in documents if isinstance(each, Completion)],
        )

    def passages(self) -> list[Passage]:
        documents: list[Document] = [*self.texts, *self.conversations, *self.completions]
        return sorted(passages_of(documents, self.whole_max), key=lambda passage: passage.key)

    @property
    def kinds(self) -> set[type]:
        return {type(passage.document) for passage in self.passages()}

    def cut_texts(self) -> tuple[str, ...]:
        """Return the passages that may have been cut from long texts, and are worth searching for."""
        documents = (passage.document for passage in self.passages())
        texts = (each.text for each in documents if isinstance(each, Text))
        return tuple(text for text in texts if 2 * len(text) >= PASSAGE_CHARACTERS_MIN)[:SEARCHED_TEXTS_MAX]

    def held_keys(self) -> HeldKeys:
        return HeldKeys(
            self.whole_max, tuple(passage.key for passage in self.passages()), tuple(sorted(self.withheld))
        )


def with_pinned_held_out(source: Source, location: DataLocation) -> DataLocation:
    """Return the location of unsharded data, with the held-out records of its earlier versions. Raises DataError."""
    if not (location.notes or location.pins):
        return location
    data = UserData(source, location, ReadReport())
    content, pin = content_of(data.files), _stored(location) or _inherited(location)
    if pin and pin.content == content:
        return location
    if pin and (pinned := _holding_out(pin, source, location)):
        _store(location, pin)
        return pinned
    _store(location, _split_whole(data, content))
    return location


def _split_whole(data: UserData, content: bytes) -> HeldOutPin:
    split = data.split(ReadReport())
    numbered = split.passages(data.documents(ReadReport()))
    held = [each for number, each in numbered if split.held_out[number] and number < split.validation_start]
    pin = HeldOutPin.of(content, split.whole_max, held)
    return structs.replace(pin, overlap=split.overlap, withheld=split.withheld)


def held_out_passages(source: Source, location: DataLocation, *, is_mixed: bool) -> HeldOutPin:
    """Return what a run with a tokenizer holds out of files that cannot change. Raises GossamerError."""
    data = UserData(source, location, ReadReport())
    readers = [reader for split, reader in data.readers() if split == "validation"]
    if validation := [each for reader in readers for each in reader.documents(ReadReport(), required=False)]:
        return HeldOutPin.of(b"", PASSAGE_CHARACTERS_MAX, passages_of(validation, PASSAGE_CHARACTERS_MAX))
    if is_mixed or is_sharded(source, location, is_tokenized=True):
        with open_outside_run(source, location, ReadReport()) as shards:
            return held_out_of(shards)
    return _split_whole(data, b"")


def _holding_out(pin: HeldOutPin, source: Source, location: DataLocation) -> DataLocation | None:
    """Return the location that holds out what is left of ``pin``, or None if the data has none of it."""

    def found_at(pinned: DataLocation) -> int:
        return int(UserData(source, pinned, ReadReport()).split(ReadReport()).held_out.sum())

    pinned = replace(location, held_keys=pin.held_keys())
    found, texts = found_at(pinned), pin.cut_texts()
    if texts and found < len(pin.passages()):
        realigned = replace(pinned, held_texts=texts)
        if found_at(realigned) > found:
            return realigned
    return pinned if found else None


def held_out_of(data: ShardedData) -> HeldOutPin:
    """Return what is held out of sharded data. Raises GossamerError."""
    location = data.location
    if not len(data.validation):
        if pin := _stored(location):
            return pin
        if (pin := _inherited(location)) and _may_hold(data.train, pin, location.held_texts):
            _store(location, pin := _with_overlap(pin, data.train))
            return pin
    pin = _split_sample(data)
    if not len(data.validation):
        _store(location, pin)
    return pin


def _split_sample(data: ShardedData) -> HeldOutPin:
    """Apply the rule for whole data to all shards, or to as many as are needed."""
    size = data.location.held_out
    validation, _ = sample_of(data.validation, size._replace(share=1))
    train, scale = sample_of(data.train, size._replace(share=0) if validation else size)
    split = Split.of(
        train,
        validation,
        size=size._replace(share=min(SAMPLE_SHARE_MAX, size.share * scale)),
    )
    is_held = split.evaluated(size.bytes_max) if validation else split.held_out
    held = [passage for number, passage in split.passages(train + validation) if is_held[number]]
    return structs.replace(
        HeldOutPin.of(data.content, split.whole_max, held), overlap=split.overlap, withheld=split.withheld
    )


def sample_of(
    shards: Shards, size: HeldOutSize, report: ReadReport | None = None
) -> tuple[list[Document], float]:
    """Return enough documents to hold out ``size`` of the data, and how many times as large the data is."""
    sample: list[Document] = []
    text, read, scale, progress = 0, 0.0, 1.0, ReadProgress("reading data")
    for shard, documents in shards.first_shards(report or ReadReport()):
        sample += documents
        progress.add(added := sum(len(document_bytes(each)) for each in documents))
        text, read = text + added, read + shards.size_of(shard)
        scale = shards.size / max(1.0, read) if shard + 1 < len(shards) else 1.0
        wanted = min(size.bytes_max, size.share * text * scale)
        is_enough = len(sample) > 1 and SAMPLE_SHARE_MAX * text >= wanted
        if text >= SAMPLE_TEXT_BYTES_MAX or (is_enough and not shards.is_quick_to_read):
            break
    return sample, scale


def _may_hold(shards: Shards, pin: HeldOutPin, held_texts: tuple[str, ...]) -> bool:
    """Return False if a sample shows that the data is not a version of that from which ``pin`` was chosen."""
    keys, kinds = set(pin.held_keys().keys), set[type]()
    for shard, documents in shards.first_shards(ReadReport()):
        passages = passages_of(cut_around(documents, held_texts, pin.whole_max), pin.whole_max)
        if any(passage.key in keys for passage in passages):
            return True
        if (shard + 1) * max(len(keys), EXPECTED_MATCHES_MIN) >= EXPECTED_MATCHES_MIN * len(shards):
            return False
        kinds.update(map(type, documents))
    return not kinds.isdisjoint(pin.kinds)


def _with_overlap(pin: HeldOutPin, shards: Shards) -> HeldOutPin:
    """Measure the overlap with the first shard, which is a lower bound, unless the pin prevents any more."""
    if pin.withheld:
        return pin
    held = {each.key: each.document for each in pin.passages()}
    first = passages_of(shards.documents(0, ReadReport()), pin.whole_max)
    trained = (each.document for each in first if each.key not in held)
    overlap = Split.of(trained, held.values(), size=HeldOutSize(0), pinned=pin.held_keys()).overlap
    return structs.replace(pin, overlap=max(pin.overlap, overlap, key=lambda each: each.trained))


def _stored(location: DataLocation) -> HeldOutPin | None:
    return read_note(pin_path(location), HeldOutPin) if location.notes or location.pins else None


def _inherited(location: DataLocation) -> HeldOutPin | None:
    pin = (
        read_note(location.notes / INHERITED / pin_path(location).name, HeldOutPin)
        if location.notes
        else None
    )
    return pin and structs.replace(pin, content=b"")


def _store(location: DataLocation, pin: HeldOutPin) -> None:
    if (location.notes or location.pins) and pin.passages():
        write_note(pin_path(location), pin)


def pin_path(location: DataLocation) -> Path:
    """Another column mapping gives other records, and a continued run may hold out another share."""
    folder = location.notes or location.pins
    assert folder is not None
    options = msgspec.msgpack.encode((location.columns.pairs, location.held_out))
    return folder / f"{PREFIX}{blake3(options).hexdigest(8)}"
