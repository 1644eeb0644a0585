"""Selects and hashes the files that a run shares. Only files that training or evaluation reads are selected."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple, cast

import structlog
from msgspec import UNSET

from gossamer.common.formatting import format_bytes
from gossamer.gossip.blobs.manifests import Blob
from gossamer.node.downloads.files import segment_hashes
from gossamer.node.shared_data.listing import FILES_MAX, Format, ListedFile, Listing, Split
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.text_files import DataFile, unreadable
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.structured_files import StructuredFiles, file_format
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import is_sharded
from gossamer.training.data.shards.sources import TEXT, usable_files
from gossamer.training.spec.shared_data import SHARED_BYTES_MAX, SharedDataSpec

log = structlog.get_logger()


class SelectedFile(NamedTuple):
    file: DataFile
    split: Split
    format: Format


@dataclass(frozen=True, slots=True)
class PinnedFiles:
    listing: Listing
    paths: Sequence[Path]
    """Where each listed file is on this machine."""

    def as_section(self) -> SharedDataSpec:
        ref = Blob.of(self.listing.to_bytes()).ref
        return SharedDataSpec(size_bytes=self.listing.size, listing=ref.root.hex(), listing_bytes=ref.size)

    def matches(self, shared: SharedDataSpec) -> bool:
        return self.as_section().listing == shared.listing


def select_files(source: Literal["text", "jsonl"], location: DataLocation) -> list[SelectedFile]:
    """Return the files at ``location`` that yield a document, in reading order. Raises DataError."""
    data = UserData(source, location, ReadReport())
    if is_sharded(source, location):  # Reading each file to its first record could take hours.
        return [
            SelectedFile(file, split, cast(Format, format_))
            for split, file, format_ in usable_files(data, ReadReport())
            if format_ == TEXT
            or StructuredFiles(data.root, [], location.columns, location.rules).holds_records(file)
        ]
    next(data.documents(ReadReport()))  # If there is no training data, this says why.
    return [
        SelectedFile(
            file, split, cast(Format, file_format(file)) if isinstance(reader, StructuredFiles) else ".txt"
        )
        for split, reader in data.readers()
        for file in reader.used_files()
    ]


def pin_files(selected: Sequence[SelectedFile], hub_paths: Mapping[Path, str] | None = None) -> PinnedFiles:
    """Hash the ``selected`` files. Raises DataError if they cannot be read, or are too many or too large."""
    size = sum(each.file.size for each in selected)
    check_shareable(len(selected), size)
    log.info("hashing the data", activity=True, files=len(selected), size=format_bytes(size))
    files = []
    for file, split, format_ in selected:
        try:
            segments = segment_hashes(file.path, file.size)
        except OSError as error:
            raise unreadable(file.path, error) from error
        hub_path = hub_paths[file.path] if hub_paths else UNSET
        files.append(
            ListedFile(split=split, format=format_, size=file.size, segments=segments, hub_path=hub_path)
        )
    return PinnedFiles(Listing(tuple(files)), [each.file.path for each in selected])


def check_shareable(files: int, size: int) -> None:
    """Raise DataError if a run cannot share this many files, or this many bytes."""
    if size > SHARED_BYTES_MAX:
        raise DataError(
            f"the data is too large to share: {format_bytes(size)}",
            why=f"every member downloads all of it, and the limit is {format_bytes(SHARED_BYTES_MAX)}",
            fix=["share some of its files, or a smaller config or split", "or leave out --share-data"],
        )
    if files > FILES_MAX:
        raise DataError(
            f"the data has too many files to share: {files:,}",
            why=f"each is fetched separately, and the limit is {FILES_MAX:,}",
            fix='put many texts in one .jsonl file, one per line: {"text": "..."}',
        )
