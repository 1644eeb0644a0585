"""Recognizes copies of files, by the names that programs give to copies and by their content."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from blake3 import blake3

from gossamer.training.data.files.encodings import BLOCK, HEAD_BYTES
from gossamer.training.data.files.folder_walk import REMEMBERED_FILES
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.read_report import ReadProgress

_COPY = "copy|kopie|kopia|kopi|copie|copia|cópia|kopya|копия|копія|副本|コピー|복사본|backup"
_MARKS = re.compile(
    rf"""
    \ ?\([^()/]*(\d|{_COPY})[^()/]*\)      # A browser's "(1)", or a sync program's "(conflicted copy)".
    | [-_ ]+(の)?({_COPY})(\ \d+)?\b        # A file manager's " - Copy" or " copy 2".
    | (?<![^/])copy[ ]of[ ]
    | (\.(\d{{1,2}}|bak|old|orig)|~)$       # wget's ".1", and editors' backups.
    """,
    re.IGNORECASE | re.VERBOSE,
)


def original_name(name: str) -> str:
    """Return ``name`` without the marks of a copy."""
    return _MARKS.sub("", name)


def first_copies(files: Sequence[DataFile]) -> dict[DataFile, DataFile]:
    """Map each of ``files`` that has the bytes of an earlier one to the first of those.

    A file is read whole only if another has its size and its beginning.
    """
    sizes = Counter(file.size for file in files)
    heads = {file: _hash(file, HEAD_BYTES) for file in files if file.size > 0 and sizes[file.size] > 1}
    head_counts, progress = Counter(heads.values()), ReadProgress("comparing files")
    firsts: dict[bytes, DataFile] = {}
    copies = {}
    for file in (file for file, head in heads.items() if head_counts[head] > 1):
        if (first := firsts.setdefault(_hash(file, file.size), file)) != file:
            copies[file] = first
        progress.add(file.size)
    return copies


@lru_cache(2 * REMEMBERED_FILES)
def _hash(file: DataFile, size: int) -> bytes:
    """A file that cannot be read is like no other."""
    digest = blake3(b"%d " % file.size)
    with suppress(OSError), file.path.open("rb", buffering=0) as stream:
        while block := stream.read(min(BLOCK, size)):
            digest.update(block)
            size -= len(block)
        return digest.digest()
    return bytes(file.path)
