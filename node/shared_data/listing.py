"""The list of a run's shared files, which the run spec identifies by hash. No I/O.

It holds no file names. A member names each file after its split, its position and its format, so nothing that a
peer sends becomes a path, and the founder's own names stay on the founder's machine.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossamer.common import cbor
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.messages import BlobRef
from gossamer.node.downloads.files import SegmentedFile, check_segment_count
from gossamer.training.data.documents import DataError
from gossamer.training.data.prepared.lines import RECORDS, TEXTS
from gossamer.training.spec.shared_data import LISTING_BYTES_MAX, SharedDataSpec

FILES_MAX = 10_000
HUB_PATH_MAX = 512

type Split = Literal["train", "validation"]
type Format = Literal[
    ".records", ".texts", ".txt", ".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow"
]
"""The first two hold prepared documents. Runs from before version 0.7.0 list whole files of the others."""


class ListedFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    split: Split
    format: Format
    size: Annotated[int, Meta(ge=1)]
    segments: tuple[Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")], ...]
    hub_path: Annotated[str, Meta(max_length=HUB_PATH_MAX)] | UnsetType = UNSET
    """The file's path in the data set's repository. It is only ever part of a URL."""

    def __post_init__(self) -> None:
        check_segment_count("a file", self.size, self.segments)
        if self.hub_path is not UNSET and not is_hub_path(self.hub_path):
            raise ValueError("hub_path is not a path inside a repository")


class Listing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    files: Annotated[tuple[ListedFile, ...], Meta(min_length=1, max_length=FILES_MAX)]

    @classmethod
    def from_bytes(cls, data: bytes, shared: SharedDataSpec) -> Listing:
        """Parse the untrusted listing of ``shared``. Raises DataError."""
        try:
            listing = cbor.decode(data, cls, bytes_max=LISTING_BYTES_MAX)
        except MalformedMessage as error:
            raise _unusable(f"the list of its files is malformed: {error.what}") from error
        if listing.size != shared.size_bytes:
            raise _unusable(
                f"its files have {listing.size:,} bytes, but the run spec says {shared.size_bytes:,}"
            )
        return listing

    def to_bytes(self) -> bytes:
        return cbor.encode(self)

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)

    @property
    def contents(self) -> list[tuple[int, object]]:
        return [(file.size, file.segments) for file in self.files]

    @property
    def has_whole_files(self) -> bool:
        return any(file.format not in (RECORDS, TEXTS) for file in self.files)

    @property
    def local_files(self) -> list[SegmentedFile]:
        """The files under the names that they have in every member's folder."""
        return [
            SegmentedFile(f"{file.split}-{number:05}{file.format}", file.size, file.segments)
            for number, file in enumerate(self.files)
        ]

    @property
    def hub_paths(self) -> dict[str, str]:
        """The path on the hub of each local file. Empty unless the hub has them all."""
        pairs = zip(self.local_files, self.files, strict=True)
        paths = {local.name: file.hub_path for local, file in pairs if file.hub_path}
        return paths if len(paths) == len(self.files) else {}


def listing_ref(shared: SharedDataSpec) -> BlobRef:
    return BlobRef(root=bytes.fromhex(shared.listing), size=shared.listing_bytes)


def is_hub_path(path: str) -> bool:
    is_plain = path.isprintable() and "\\" not in path and len(path) <= HUB_PATH_MAX
    return is_plain and {"", ".", ".."}.isdisjoint(path.split("/"))


def _unusable(why: str) -> DataError:
    return DataError(
        "the data of this run cannot be used", why=why, fix="ask the run's founder for an invite to a new run"
    )
