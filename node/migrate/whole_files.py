"""Finds the originals of a run that was founded before version 0.7.0, whose listing holds whole files."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from gossamer.common.errors import GossamerError
from gossamer.node.downloads.files import segment_hashes
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.read_report import ReadReport

SEARCHED_FILES_MAX = 1_000_000


def find_listed(listed: Sequence[tuple[int, object]], root: Path) -> dict[int, Path] | None:
    """Return the files that ``root`` still has, by their numbers, or None if it has no files at all.

    ``listed`` has the size and the hashes of the segments of each file.
    """
    try:
        read = [file.path for file in find_files(root, None, ReadReport())]
    except GossamerError:
        return None
    if not read:
        return None
    wanted = defaultdict(list)
    found: dict[int, Path] = {}
    for number, file in enumerate(listed):
        wanted[file].append(number)
    sizes = {size for size, _ in wanted}
    # The listing may have files that are no longer read as data, such as those that git ignores.
    for path in dict.fromkeys(chain(read, islice(root.rglob("*"), SEARCHED_FILES_MAX))):
        with suppress(OSError):
            if path.is_file() and (size := path.stat().st_size) in sizes:
                found |= dict.fromkeys(wanted[size, segment_hashes(path, size)], path)
    return found
