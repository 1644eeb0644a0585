"""Large data sets on the Hugging Face hub, of which a member downloads only the byte ranges that it reads.

A *listing* in ``HF_HOME`` takes the place of the data. It pins the commit, so a restarted node reads the same files.
"""

from itertools import accumulate
from pathlib import Path

import msgspec
from blake3 import blake3

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.node.downloads import hub
from gossamer.node.downloads.hub_data import (
    HubDataError,
    HubName,
    RepositoryFiles,
    explained,
    explaining,
    find_files,
    folder_of,
    is_complete,
    local_data,
    log_unused,
)
from gossamer.node.downloads.meter import HubMeter
from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.files.remote import DataUnavailable, DataWithheld, RemoteData, RemoteFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.structured_files import format_of
from gossamer.training.data.shards import documents
from gossamer.training.spec.shared_data import SHARED_BYTES_MAX

SUFFIX = ".hub-listing"
FILES_MAX = 50_000
ATTEMPTS = 3


class HubStream(msgspec.Struct, frozen=True):
    repository: str
    commit: str
    files: list[RemoteFile]

    @classmethod
    def of(cls, name: HubName, found: RepositoryFiles) -> HubStream | None:
        """Return None for a data set that is better downloaded whole. Raises GossamerError beyond the limits."""
        part, sizes = name.split_slice, [found.sizes[path] for path in found.paths["train"]]
        is_readable = not found.reader_options and all(map(readable_suffix, found.sizes))
        if sum(sizes) <= documents.READ_WHOLE_BYTES_MAX or not is_readable or (part and not part.is_percent):
            return None
        used = part.of(sum(sizes)) if part else range(sum(sizes))
        files = [
            RemoteFile("train", path, size, (max(0, used.start - start), min(size, used.stop - start)))
            for path, size, start in zip(found.paths["train"], sizes, accumulate([0, *sizes]), strict=False)
        ]
        files += [
            RemoteFile("validation", path, found.sizes[path], (0, found.sizes[path]))
            for path in found.paths.get("validation", ())
        ]
        stream = cls(name.repository, found.commit, [file for file in files if file.used[0] < file.used[1]])
        if (share := min(SHARED_BYTES_MAX / stream.size, FILES_MAX / len(stream.files))) < 1:
            percent = max(1, int(99 * share * len(used) / sum(sizes)))
            raise HubDataError(
                f"{name.repository} is too large: {format_bytes(stream.size)} in {len(stream.files):,} files",
                why=f"a run reads at most {format_bytes(SHARED_BYTES_MAX)} in {FILES_MAX:,} files",
                fix=f'name a slice: --data "{name.with_split}[:{percent}%]"',
            )
        log_unused(found.unused_splits)
        return stream

    @classmethod
    def stored(cls, name: HubName) -> HubStream | None:
        return read_note(listing_of(name), cls)

    def store(self, name: HubName) -> Path:
        write_note(path := listing_of(name), self)
        return path

    @property
    def size(self) -> int:
        return sum(file.used[1] - file.used[0] for file in self.files)

    @property
    def digest(self) -> bytes:
        return blake3(msgspec.msgpack.encode(self)).digest()

    def location(self, listing: Path) -> DataLocation:
        return DataLocation(listing, may_shard=True, remote=RemoteData(self.digest, self.files, self._read))

    def _read(self, file: str, start: int, size: int) -> bytes:
        if (meter := HubMeter.current()) and (problem := meter.problem()):
            raise DataWithheld(
                f"no more of {self.repository} can be downloaded now",
                why=problem,
                fix="wait, or raise that limit in config.toml",
            )
        for _ in range(ATTEMPTS):
            try:
                return hub.read_range("dataset", self.repository, self.commit, file, start, size)
            except Exception as error:  # From the library, its HTTP client or the OS.
                failure = error
        raise self._explained(failure) from failure

    def _explained(self, failure: Exception) -> GossamerError:
        """The hub gives an error code when it refuses access. Its CDN sends the same statuses during incidents."""
        name = HubName(self.repository, self.commit, None, None, may_be_path=False)
        cause = failure if isinstance(failure, hub.HubError) else explained(name, failure)
        if type(failure).__name__ == "OfflineModeIsEnabled":
            return cause
        why, response = cause.why, getattr(failure, "response", None)
        if response is not None and response.status_code in (401, 403, 404):
            if response.headers.get("X-Error-Code"):
                return cause
            why = (
                f"the Hugging Face hub answers with status {response.status_code}, as it may during an outage"
            )
        fix = "if this lasts, check the connection and log in: hf auth login"
        return DataUnavailable(cause.what, why=why, fix=fix)


def locate(path: Path | None, *, may_shard: bool) -> DataLocation:
    """Return the data that ``path`` names. A data set is downloaded unless it can be streamed. Raises GossamerError."""
    if may_shard and path and (name := HubName.of(path)):
        if HubStream.stored(name):
            path = listing_of(name)
        elif not is_complete(folder_of(name)) and (stream := HubStream.of(name, find_files(name))):
            path = stream.store(name)
    if may_shard and path and path.suffix == SUFFIX and (stream := read_note(path, HubStream)):
        return stream.location(path)
    return DataLocation(path and local_data(path), may_shard=may_shard)


def listing_of(name: HubName) -> Path:
    with explaining(name):
        return Path(f"{folder_of(name)}{SUFFIX}")


def readable_suffix(path: str) -> str | None:
    """Return the format of a repository's file, if it can be read without the datasets library."""
    is_text = path.lower().removesuffix(".gz").removesuffix(".zst").endswith(".txt")
    return format_of(path) or (".txt" if is_text else None)
