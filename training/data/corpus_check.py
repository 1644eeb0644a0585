"""Checks all of a corpus before it is planned or shown: what it has twice, and where its size comes from."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import takewhile

import msgspec

from gossamer.common.formatting import format_bytes, pluralize
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name
from gossamer.training.data.shards.documents import COMPARED_BYTES_MAX, Source
from gossamer.training.data.shards.sample import open_outside_run

FOLDERS_SHOWN, FOLDERS_MAX = 6, 1000
OTHER_FOLDERS = "*"


class CorpusFacts(msgspec.Struct, frozen=True):
    identical_files: int
    identical_texts: int | None
    """In the other files. None if there is too much data to compare."""
    dropped_bytes: int
    folders: dict[str, int]
    """The size of the training files in each subfolder, the largest first. The folder's own files are in ``.``."""

    def rows(self) -> Iterator[tuple[str, str]]:
        """Yield a label and a line for each notable fact."""
        counts = ((self.identical_files, "identical file"), (self.identical_texts, "identical text"))
        if dropped := " and ".join(pluralize(count, noun) for count, noun in counts if count):
            yield (
                "copies",
                f"{dropped} dropped ({format_bytes(self.dropped_bytes)}), so that each counts once",
            )
        if self.identical_texts is None:
            yield "copies", f"beyond {format_bytes(COMPARED_BYTES_MAX)}, only whole files are compared"
        if len(self.folders) > 1:
            total, sizes = sum(self.folders.values()), _largest(self.folders, FOLDERS_SHOWN)
            names = {".": "outside subfolders", OTHER_FOLDERS: "others"}
            parts = (
                f"{names.get(name, printable_name(name))} {format_bytes(size)} ({size / total:.0%})"
                for name, size in sizes.items()
            )
            yield "folders", ", ".join(parts)


def check_corpus(source: Source, location: DataLocation) -> CorpusFacts | None:
    """Return None for streamed data, which is never read whole. Raises GossamerError."""
    if location.remote:
        return None
    left_out = UserData(source, location, ReadReport()).plan.left_out
    copies = [file.size for file, reason in left_out.items() if reason is SkipReason.COPY]
    with open_outside_run(source, location, ReadReport()) as data:
        repeats, files = data.train.repeats, [file.local for file in data.train.files if file.local]
        return CorpusFacts(
            len(copies),
            repeats.count if data.train.is_compared else None,
            sum(copies) + repeats.size,
            _largest(_folder_sizes(files), FOLDERS_MAX),
        )


def _folder_sizes(files: Iterable[DataFile]) -> dict[str, int]:
    """Divide the files at the first level at which their folders differ."""
    folders = [(file.name.split("/")[:-1], file.size) for file in files]
    levels = zip(*(parts for parts, _ in folders), strict=False)
    depth = len(list(takewhile(lambda names: len(set(names)) == 1, levels)))
    sizes = Counter[str]()
    for parts, size in folders:
        sizes["/".join(parts[: depth + 1]) + "/" if len(parts) > depth else "."] += size
    return sizes


def _largest(sizes: dict[str, int], count: int) -> dict[str, int]:
    named = sorted(
        (pair for pair in sizes.items() if pair[0] != OTHER_FOLDERS), key=lambda pair: (-pair[1], pair[0])
    )
    largest = dict(named[:count])
    rest = sum(sizes.values()) - sum(largest.values())
    return largest | ({OTHER_FOLDERS: rest} if rest else {})
