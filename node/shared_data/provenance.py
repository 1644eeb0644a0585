"""Remembers from which of this machine's files shared records were made, and notices when those files change."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.errors import GossamerError
from gossamer.common.system.access import create_private_folder
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.prepared.conversion import Batch, convert
from gossamer.training.data.read_report import ReadProgress, ReadReport
from gossamer.training.data.shards.documents import Source
from gossamer.training.spec.shared_data import SharedDataSpec

FOLDER = ".shared"
"""Inside the home's folder of runs."""


class Originals(msgspec.Struct, frozen=True):
    """The user's files, and how they are read."""

    encoded_path: bytes
    source: Source
    columns: Columns

    @classmethod
    def of(cls, source: Source, location: DataLocation) -> Originals:
        assert location.path is not None
        return cls(os.fsencode(location.path.absolute()), source, location.columns)

    @property
    def path(self) -> Path:
        return Path(os.fsdecode(self.encoded_path))

    def at(self, path: Path | None, columns: Columns | None = None) -> Originals:
        """Return these files at another ``path`` or with other ``columns``, as far as those are given."""
        encoded = os.fsencode(path.absolute()) if path else self.encoded_path
        return msgspec.structs.replace(self, encoded_path=encoded, columns=columns or self.columns)

    def batches(self, runs_folder: Path, report: ReadReport) -> Iterator[Batch]:
        """Raises DataError."""
        location = DataLocation(self.path, exclude=runs_folder.parent, columns=self.columns)
        return convert(self.source, location, report)

    def stamp(self, runs_folder: Path) -> bytes:
        """Return a hash that changes whenever a file is written, or nothing if the files are out of reach."""
        with suppress(GossamerError, OSError):
            files = find_files(self.path, runs_folder.parent, ReadReport())
            facts = [(os.fsencode(file.name), *file[2:4], file.path.stat().st_ctime_ns) for file in files]
            return blake3(msgspec.msgpack.encode([self, facts])).digest() if files else b""
        return b""


class ContentHash:
    """Identifies documents, whatever the names and so the order of their files."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, batch: Batch) -> None:
        key = blake3(batch.split.encode()).digest()
        self._sum += sum(int.from_bytes(blake3(line, key=key).digest()) for line in batch.lines)

    def digest(self) -> bytes:
        return (self._sum % 2**256).to_bytes(32)


class Provenance(msgspec.Struct, frozen=True):
    originals: Originals
    stamp: bytes
    content: bytes
    """The ``ContentHash`` of the documents before they were trimmed, so that checking it needs no model."""

    @classmethod
    def of(cls, runs_folder: Path, shared: SharedDataSpec) -> Provenance | None:
        """Return None unless this home has made the records of ``shared`` from its own files."""
        return read_note(_note(runs_folder, shared), cls)

    def store(self, runs_folder: Path, shared: SharedDataSpec) -> None:
        create_private_folder(runs_folder / FOLDER)
        write_note(_note(runs_folder, shared), self)


def changed_originals(
    runs_folder: Path, shared: SharedDataSpec, path: Path | None = None, columns: Columns | None = None
) -> Path | None:
    """Return the path of this home's originals of ``shared`` if they now give other records.

    ``path`` and ``columns`` are what the user has named for the run. Files that are out of reach have not changed.
    """
    if (known := Provenance.of(runs_folder, shared)) is None:
        return None
    for originals in dict.fromkeys([known.originals.at(path, columns), known.originals.at(None, columns)]):
        if (stamp := originals.stamp(runs_folder)) == known.stamp:
            return None
        if stamp:
            if _content_of(originals, runs_folder) != known.content:
                return originals.path
            Provenance(originals, stamp, known.content).store(runs_folder, shared)
            return None
    return None


def _content_of(originals: Originals, runs_folder: Path) -> bytes | None:
    content, progress = ContentHash(), ReadProgress("comparing the data with the shared records")
    with suppress(GossamerError):
        for batch in originals.batches(runs_folder, ReadReport()):
            content.add(batch)
            progress.add(sum(map(len, batch.lines)))
        return content.digest()
    return None


def _note(runs_folder: Path, shared: SharedDataSpec) -> Path:
    return runs_folder / FOLDER / f"{shared.listing[:32]}.provenance"
