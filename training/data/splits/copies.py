"""Recognizes copies of validation and test files, by the names that programs give to copies and by their content."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache

from gossamer.training.data.files.fingerprints import file_fingerprint, total_size
from gossamer.training.data.files.text_files import DataFile

_fingerprint = lru_cache(1 << 16)(file_fingerprint)
"""A command plans its reading several times."""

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


def identical_files(files: Sequence[DataFile], originals: Sequence[DataFile]) -> list[DataFile]:
    """Return those of ``files`` that have the content of one of ``originals``."""
    sizes = {file.size for file in files if file.size > 0} & {file.size for file in originals}
    total = total_size([file for file in (*files, *originals) if file.size in sizes])
    contents = {_fingerprint(file, total) for file in originals if file.size in sizes}
    return [file for file in files if file.size in sizes and _fingerprint(file, total) in contents]
