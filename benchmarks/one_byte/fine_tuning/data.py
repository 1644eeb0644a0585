"""Four kinds of data, one for each member. They come from Python and torch, so nothing is downloaded."""

import json
import sysconfig
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from pydoc_data import topics

import torch
from blake3 import blake3

from benchmarks.quality import python_questions

KINDS = ("questions", "python", "c++", "prose")
"""Conversations about the standard library, its source, torch's headers, and the language reference."""
RECORD_CHARACTERS, RECORDS_PER_FILE = 500, 8


@cache
def data_file(kind: str) -> Path:
    if kind == "questions":
        return python_questions.cached_file()
    lines = "".join(json.dumps({"text": record}) + "\n" for record in _records(kind))
    file = Path(tempfile.gettempdir()) / f"gossamer-texts-{blake3(lines.encode()).hexdigest(length=8)}.jsonl"
    if not file.exists():
        file.write_text(lines, encoding="utf-8")
    return file


def _records(kind: str) -> Iterable[str]:
    if kind == "prose":
        # Some topics repeat others, which would put held-out text into the training data.
        paragraphs = (each for _, text in sorted(topics.topics.items()) for each in text.split("\n\n"))
        return _pieces("\n\n".join(dict.fromkeys(paragraphs)))
    library, headers = Path(sysconfig.get_path("stdlib")), Path(torch.__file__).parent / "include" / "c10"
    files = library.glob("*.py") if kind == "python" else headers.rglob("*.h")
    texts = (file.read_text(encoding="utf-8", errors="replace") for file in sorted(files))
    return [
        piece for text in texts for piece in _pieces(text)[2 : 2 + RECORDS_PER_FILE]
    ]  # Without the licenses.


def _pieces(text: str) -> list[str]:
    starts = range(0, len(text) - RECORD_CHARACTERS, RECORD_CHARACTERS)
    return [text[start : start + RECORD_CHARACTERS] for start in starts]
