"""Recognizes the files of a published corpus, whose names often do not say what they hold."""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import PurePath

from gossamer.training.data.files.encodings import begins_like_text, content_head, uncompressed_name
from gossamer.training.data.files.folder_walk import REMEMBERED_FILES
from gossamer.training.data.files.scaffolding import is_index_table
from gossamer.training.data.files.text_files import (
    TOKEN_SUFFIXES,
    DataFile,
)
from gossamer.training.data.parsing.structured_files import StructuredFiles, format_of
from gossamer.training.data.read_report import SkipReason
from gossamer.training.data.splits.named_splits import is_named_like_prose

SERIES_PROBES = 8
"""Once this many numbered files have one format, the rest of their series is not opened. There may be thousands."""
COMPANIONS_MAX = 8
"""More scripts and readmes than this are taken to be the data."""

_SIGNATURES = {
    ".json": re.compile(rb'(\xef\xbb\xbf)?\s*(\[\s*)?\{\s*"[^"\n]*"\s*:'),
    ".parquet": re.compile(rb"PAR1\x15"),
    ".arrow": re.compile(rb"ARROW1\0"),
}
_COMPANION = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog|requirements|(md5|sha\d+|check)sums?)([-_.].*)?"
    r"|.*\.(py|sh|sql|ipynb|ya?ml|md5|sha256)",
    re.IGNORECASE,
)
_NUMBER = re.compile(r"\d+")


def with_formats(files: list[DataFile], reader: StructuredFiles) -> Iterator[DataFile]:
    """Yield ``files``, with the formats of those that hold records under another name."""
    series: dict[str, Counter[str | None]] = {}
    for file in files:
        found = series.setdefault(_NUMBER.sub("0", file.path.name), Counter())
        is_settled = len(found) == 1 and None not in found and found.total() >= SERIES_PROBES
        detected = next(iter(found)) if is_settled else _detect(file, reader)
        found[detected] += 1
        yield file._replace(detected_format=detected) if detected else file


def _detect(file: DataFile, reader: StructuredFiles) -> str | None:
    if file.size <= 0 or not (detected := _hidden_format(file)):
        return None
    name = uncompressed_name(file.name)
    if format_of(name) or not PurePath(name).suffix:
        return detected
    # Unknown records under a suffix such as .txt are meant to be learned as they are.
    return detected if reader.holds_records(file._replace(detected_format=detected)) else None


@lru_cache(REMEMBERED_FILES)
def _hidden_format(file: DataFile) -> str | None:
    if format_of(file.name):
        return None
    if named := format_of(uncompressed_name(file.name)):
        return named
    head = content_head(file.path)
    return next((suffix for suffix, signature in _SIGNATURES.items() if signature.match(head)), None)


def packed_copies(files: list[DataFile]) -> dict[DataFile, SkipReason]:
    """Return the downloads that have been decompressed next to themselves."""
    names = {file.name for file in files if file.size > 0}
    return {
        file: SkipReason.PACKED_COPY
        for file in files
        if (name := uncompressed_name(file.name)) != file.name and name in names
    }


def companions(
    files: list[DataFile], holds_records: Callable[[DataFile], bool]
) -> dict[DataFile, SkipReason]:
    """Return the few readmes and scripts that come with a larger amount of records, token ids or index tables."""
    found = [file for file in files if _COMPANION.fullmatch(file.path.name) and not holds_records(file)]
    if not 0 < len(found) <= COMPANIONS_MAX:
        return {}
    corpus_bytes = sum(
        file.size
        for file in files
        if file.name.endswith(TOKEN_SUFFIXES) or holds_records(file) or is_index_table(file)
    )
    return (
        dict.fromkeys(found, SkipReason.COMPANION) if corpus_bytes > sum(file.size for file in found) else {}
    )


def is_prose(file: DataFile) -> bool:
    """Return whether a file without records is a text to learn, such as a book."""
    return (
        is_named_like_prose(file.name)
        and not _COMPANION.fullmatch(file.path.name)
        and begins_like_text(file.path, file.size)
    )
