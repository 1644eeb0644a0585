"""Sample English prose: the language reference behind ``help()``, and comments from the standard library."""

from __future__ import annotations

import contextlib
import re
import sysconfig
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics

from blake3 import blake3

DOCUMENT_CHARS_MIN = 1500
PACKAGES = (
    "asyncio collections concurrent email http importlib json logging multiprocessing re unittest urllib xml"
)
"""The reference alone has only 76,000 tokens, so the comments of these packages are added."""


def documents() -> list[str]:
    """Return the text in short documents. Topics overlap, so each paragraph is kept only once."""
    paragraphs = dict.fromkeys(
        " ".join(paragraph.split())
        for paragraph in (*_reference(), *_comments())
        if not re.search(r"[-=*~^#]{4}", paragraph)  # Tables and headings.
    )
    texts = [""]
    for paragraph in paragraphs:
        if len(texts[-1]) >= DOCUMENT_CHARS_MIN:
            texts.append("")
        texts[-1] += paragraph + "\n"
    return texts


def _reference() -> Iterator[str]:
    for _, text in sorted(topics.items()):
        yield from re.split(r"\n\s*\n", text)


def _comments() -> Iterator[str]:
    """Yield the comments of two or more lines."""
    for package in PACKAGES.split():
        for file in sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py")):
            for block in re.findall(r"(?m)(?:^ *# .*\n){2,}", file.read_text(encoding="utf-8")):
                yield re.sub(r"(?m)^ *# ", "", block)


@cache
def cached_folder() -> Path:
    """Return a folder with one file per document, which is written to the temporary folder on first use."""
    texts = documents()
    version = blake3("".join(texts).encode()).hexdigest(length=8)
    folder = Path(tempfile.gettempdir()) / f"gossamer-prose-{version}"
    if not folder.exists():
        temporary = Path(tempfile.mkdtemp())
        for number, text in enumerate(texts):
            (temporary / f"{number:04}.txt").write_text(text, encoding="utf-8")
        with contextlib.suppress(OSError):  # Another process was first.
            temporary.rename(folder)
    return folder
