"""Distinguishes dumps of markup and data, such as the export of a chat service, from the prose and code around them."""

from __future__ import annotations

from pathlib import Path

from gossamer.training.data.files.text_files import DataFile, uncompressed_name

PAGES = (".html", ".htm", ".xhtml", ".mhtml")
MARKUP = (*PAGES, ".xml", ".svg", ".json", ".jsonl", ".ndjson", ".csv", ".tsv")
ASSETS = (".css", ".js")


def markup_files(files: list[DataFile]) -> list[DataFile]:
    """Return the markup among ``files``. Scripts and styles count if they merely accompany web pages."""
    pages, assets = (sum(file.size for file in files if _suffix(file) in kind) for kind in (PAGES, ASSETS))
    suffixes = MARKUP + ASSETS if pages > assets else MARKUP
    return [file for file in files if _suffix(file) in suffixes]


def _suffix(file: DataFile) -> str:
    return file.detected_format or Path(uncompressed_name(file.name).lower()).suffix
