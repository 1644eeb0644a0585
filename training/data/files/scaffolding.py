"""Distinguishes markup and tables of ids from the prose and code around them."""

import re
from functools import lru_cache
from pathlib import Path

from gossamer.common.user_text import decode_sample
from gossamer.training.data.files.encodings import content_head, uncompressed_name
from gossamer.training.data.files.folder_walk import REMEMBERED_FILES
from gossamer.training.data.files.separators import begins_with_separator
from gossamer.training.data.files.text_files import DataFile

PAGES = (".html", ".htm", ".xhtml", ".mhtml")
MARKUP = (*PAGES, ".xml", ".svg", ".json", ".jsonl", ".ndjson", ".csv", ".tsv")
ASSETS = (".css", ".js")
TAGGED_SHARE_MIN = 0.9
INDEX_SHARE_MIN = 2 / 3
"""The other rows may hold a long word or a name, which looks like prose."""

_DECLARATION = re.compile(r"<(\?xml|!doctype|html)\b", re.IGNORECASE)
_LETTER = r"[^\W\d_]"
_PROSE = re.compile(
    rf"{_LETTER}[^\w\t ]{{0,4}}( {_LETTER}|[.!?\u3002\uff01\uff1f](\t|$))|[^\x00-\u0dff]{{6}}"
)
"""Two words, the end of a sentence, or a few characters of the scripts that may have no spaces, from Thai on."""
_ID = re.compile(r"(?=.*\d)[!-~]+|[\d ]*")


def markup_files(files: list[DataFile]) -> list[DataFile]:
    """Return the markup among ``files``. Scripts and styles count if they merely accompany web pages."""
    pages, assets = (sum(file.size for file in files if suffix_of(file) in kind) for kind in (PAGES, ASSETS))
    suffixes = MARKUP + ASSETS if pages > assets else MARKUP
    return [
        file
        for file in files
        if (suffix := suffix_of(file)) in suffixes or (suffix != ".txt" and _is_tagged(file))
    ]


@lru_cache(REMEMBERED_FILES)
def suffix_of(file: DataFile) -> str:
    return file.detected_format or Path(uncompressed_name(file.name).lower()).suffix


def head_of(file: DataFile) -> str:
    return decode_sample(content_head(file.path)) if file.size > 0 else ""


@lru_cache(REMEMBERED_FILES)
def _is_tagged(file: DataFile) -> bool:
    head = head_of(file).lstrip()
    if not head.startswith("<") or begins_with_separator(head) or head.startswith("<s>"):
        return False
    lines = [line for line in map(str.strip, head.splitlines()) if line]
    tagged = sum(line[0] == "<" and line[-1] == ">" for line in lines[:-1])
    return bool(_DECLARATION.match(head)) or tagged > TAGGED_SHARE_MIN * (len(lines) - 1)


@lru_cache(REMEMBERED_FILES)
def is_index_table(file: DataFile) -> bool:
    """Return whether ``file`` is a table of ids and single words, as corpora have for their sources and alignments."""
    rows = head_of(file).splitlines()
    return bool(rows) and sum(map(_is_index_row, rows)) >= INDEX_SHARE_MIN * len(rows)


def _is_index_row(row: str) -> bool:
    """One id beside one other cell is a numbered line, however short."""
    if "\t" not in row or not _ID.fullmatch((cells := row.split("\t"))[0]) or not cells[0].strip():
        return False
    return (len(cells) > 2 or bool(_ID.fullmatch(cells[1]))) and not _PROSE.search(row)
