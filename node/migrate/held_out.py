"""Lets a run of version 0.6.0 go on holding out the same text, although today's reader would choose another.

The held-out records are pinned once, in today's form. From then on, the run is read like one whose data has changed.
The pins of version 0.7.0 only get today's hashes.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
from msgspec import structs

from gossamer.node.migrate.earlier_reader import earlier_pin, is_newly_split
from gossamer.node.migrate.typed_hashes import with_folded_hashes
from gossamer.training.data.documents import DataError, Document, Text
from gossamer.training.data.files.fingerprints import total_size
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.files.remote import with_retries
from gossamer.training.data.files.separators import LINE_ID, NUMBERED
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.held_out_pin import INHERITED, PREFIX, HeldOutPin, pin_path, sample_of
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.prepared.files import prepared_files
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import FOLDER, ShardedData, Source, is_sharded
from gossamer.training.data.splits.held_out import PassageTable, cut_around, passages_of
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from gossamer.training.spec.shared_data import SharedDataSpec

MARKER, PINS = "reader", "held-out"
"""In a run's folder: the file that says that today's reader began the run, and the pins of one without notes."""
CHANGES = f"{PREFIX}changes"
"""Beside a pin. A continued run inherits both."""


class _Changes(msgspec.Struct, frozen=True):
    omitted: tuple[str, ...]
    """The files that would be validation data today, but have been trained on."""
    held_texts: tuple[str, ...]
    """The held-out passages, if they have lost the numbers of their lines and so their places."""


class _PinFormat(msgspec.Struct, frozen=True):
    withheld: frozenset[int] | None = None
    """Only in version 0.7.0. Version 0.6.0 had ``unseen`` instead."""
    withheld_folded: frozenset[int] | None = None


def began_earlier(run_folder: Path, spec: RunSpec) -> bool:
    """Return whether an earlier release has trained this run here, and otherwise note that none has."""
    if (marker := run_folder / MARKER).exists() or not run_folder.exists():
        return False
    if spec.is_closed or any(run_folder.glob("checkpoints/*")) or any(run_folder.glob("records/*.cbor")):
        return True
    write_note(marker, None)
    return False


def with_stored_held_out(location: DataLocation, spec: RunSpec, run_folder: Path) -> DataLocation:
    """Raises GossamerError if the data is needed and cannot be read."""
    if spec.privacy or not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return location
    sections: list[SharedDataSpec | None] = [section for section, _ in spec.shared_sources]
    sections = sections or [None]

    def kept(number: int, source: Source, location: DataLocation) -> DataLocation:
        if location.notes is None:
            if spec.is_closed or not _lacks_pin(location, sections[number], spec, run_folder):
                return location
            location = replace(location, pins=run_folder / PINS / str(number))
        return with_retries(partial(_pinned, source, location, spec))

    mixed = tuple(
        each._replace(location=kept(number, each.source, each.location))
        for number, each in enumerate(location.mixed, start=1)
    )
    return replace(kept(0, "text" if isinstance(spec.data, TextDataSpec) else "jsonl", location), mixed=mixed)


def _lacks_pin(
    location: DataLocation, shared: SharedDataSpec | None, spec: RunSpec, run_folder: Path
) -> bool:
    """Only version 0.6.0 shared whole files, so a newcomer to such a run holds out the same as its members."""
    if shared is None or location.remote:
        return began_earlier(run_folder, spec)
    assert location.path is not None
    with suppress(DataError):
        files = [] if prepared_files(location.path) else find_files(location.path, None, ReadReport())
        return total_size(files) == shared.size_bytes
    return False


def _pinned(source: Source, location: DataLocation, spec: RunSpec) -> DataLocation:
    folder, is_tokenized = (path := pin_path(location)).parent, isinstance(spec.model, HuggingFaceSpec)
    stored = path if path.exists() else folder / INHERITED / path.name
    pin = None
    if (form := read_note(stored, _PinFormat)) is None and location.pins:
        pin = earlier_pin(source, location, is_tokenized=is_tokenized, is_mixed=bool(spec.mixed_sources))
    elif form and form.withheld_folded is None:
        pin = read_note(stored, HeldOutPin)
    if pin and form and form.withheld is not None:
        write_note(stored, with_folded_hashes(pin, form.withheld))
        pin = None
    if pin:
        changes, pin = _converted(pin, source, location, is_tokenized=is_tokenized)
        write_note(folder / CHANGES, changes)
        write_note(stored if location.notes else path, pin)
    elif not (folder / CHANGES).exists() and (inherited := read_note(folder / INHERITED / CHANGES, _Changes)):
        write_note(folder / CHANGES, inherited)
    found = read_note(folder / CHANGES, _Changes)
    return replace(location, omitted=found.omitted, held_texts=found.held_texts) if found else location


def _converted(
    pin: HeldOutPin, source: Source, location: DataLocation, *, is_tokenized: bool
) -> tuple[_Changes, HeldOutPin]:
    """Copies of held-out text may have been trained already, so they are measured and stay."""
    omitted: tuple[str, ...] = ()
    if not location.remote:
        splits = UserData(source, location, ReadReport()).plan.splits
        omitted = tuple(file.name for file in splits.validation if is_newly_split(file))
    location, report, held_texts = replace(location, omitted=omitted), ReadReport(), tuple[str, ...]()
    documents = _training_sample(source, location, report, is_tokenized=is_tokenized)
    if NUMBERED in report.counts().notes:
        texts = [Text(LINE_ID.sub("", each.text), each.ends) for each in pin.texts]
        if texts != pin.texts:
            held_texts = (pin := structs.replace(pin, texts=texts)).cut_texts()
    held = {each.key: each.document for each in pin.passages()}
    passages = passages_of(cut_around(documents, held_texts, pin.whole_max), pin.whole_max)
    table = PassageTable(
        (each.document for each in passages if each.key not in held), held.values(), pin.whole_max
    )
    is_held = table.first >= table.validation_start
    overlap = table.texts.overlap(is_held, np.zeros(0, np.uint64))
    withheld = frozenset(table.texts.unseen(is_held).tolist())
    return _Changes(omitted, held_texts), structs.replace(
        pin, content=b"", overlap=overlap, withheld=withheld
    )


def _training_sample(
    source: Source, location: DataLocation, report: ReadReport, *, is_tokenized: bool
) -> Iterable[Document]:
    """``report`` gets the notes on it at once."""
    if is_sharded(source, location, is_tokenized=is_tokenized):
        assert location.cache is not None
        shards = ShardedData(source, location, location.cache / FOLDER, ReadReport()).train
        return sample_of(shards, location.held_out, report)[0]
    deque(UserData(source, location, report).documents(report), maxlen=0)
    return UserData(source, location, ReadReport()).documents(ReadReport())
