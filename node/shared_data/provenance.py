"""Remembers from which of this machine's files shared records were made, and notices when those files change."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.errors import GossamerError
from gossamer.common.system.access import create_private_folder
from gossamer.training.data.files.fingerprints import file_fingerprint
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.prepared.conversion import Batch, convert
from gossamer.training.data.read_report import ReadProgress, ReadReport
from gossamer.training.data.shards.documents import Source
from gossamer.training.spec.run_spec import RunSpec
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

    def file_hashes(self, runs_folder: Path) -> frozenset[bytes]:
        """Hash each file whole. The result is empty if they are out of reach."""
        with suppress(GossamerError):
            files = find_files(self.path, runs_folder.parent, ReadReport())
            return frozenset(file_fingerprint(file, total=0) for file in files)
        return frozenset()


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
    files: frozenset[bytes] = frozenset()
    """The hashes of the files that gave the documents. Version 0.7.0 stored none."""
    added: frozenset[bytes] = frozenset()
    """Those of the further files that were there at the time of ``stamp``."""
    is_compared: bool = True
    """False once some of their text is withdrawn, because the user may then delete it."""

    @classmethod
    def of(cls, runs_folder: Path, shared: SharedDataSpec) -> Provenance | None:
        """Return None unless this home has made the records of ``shared`` from its own files."""
        return read_note(_note(runs_folder, shared), cls)

    @classmethod
    def of_files(cls, originals: Originals, runs_folder: Path) -> Provenance:
        stamp, files = originals.stamp(runs_folder), originals.file_hashes(runs_folder)
        return cls(originals, stamp, _content_of(originals, runs_folder) or b"", files)

    def store(self, runs_folder: Path, shared: SharedDataSpec) -> None:
        create_private_folder(runs_folder / FOLDER)
        write_note(_note(runs_folder, shared), self)


def changed_originals(
    runs_folder: Path, shared: SharedDataSpec, path: Path | None = None, columns: Columns | None = None
) -> Path | None:
    """Return the path of this home's originals of ``shared`` if they were edited, and not only added to.

    ``path`` and ``columns`` are what the user has named for the run. Files that are out of reach have not changed.
    """
    if (known := Provenance.of(runs_folder, shared)) is None or not known.is_compared:
        return None
    for originals in dict.fromkeys([known.originals.at(path, columns), known.originals.at(None, columns)]):
        if (stamp := originals.stamp(runs_folder)) == known.stamp and known.files:
            return None
        if stamp:
            files = originals.file_hashes(runs_folder)
            if stamp == known.stamp or _content_of(originals, runs_folder) == known.content:
                now = Provenance(originals, stamp, known.content, files)
            elif known.files and known.files < files and originals.columns == known.originals.columns:
                now = Provenance(originals, stamp, known.content, known.files, files - known.files)
            else:
                return originals.path
            now.store(runs_folder, shared)
            return None
    return None


def unshared_additions(runs_folder: Path, shared: SharedDataSpec, spec: RunSpec) -> Path | None:
    """Return the originals of ``shared`` if their last check found files that no source of ``spec`` has."""
    known = Provenance.of(runs_folder, shared)
    sources = filter(None, (Provenance.of(runs_folder, source) for source, _ in spec.shared_sources))
    return (
        known.originals.path if known and known.added.difference(*(each.files for each in sources)) else None
    )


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
