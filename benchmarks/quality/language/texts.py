"""Text in several languages, from Debian's fortune packages."""

import json
import random
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from blake3 import blake3

FORTUNES = Path("/usr/share/games/fortunes")
FOLDER = Path(tempfile.gettempdir()) / "gossamer-language-benchmark"
GENERAL = "en"
DOCUMENT_CHARACTERS = 4000
HELD_OUT_DOCUMENTS = 6
LETTER_SHARE_MIN = 0.7
"""Fortunes with fewer letters are drawings or logs."""


@dataclass(frozen=True, slots=True)
class Corpus:
    held_out: Sequence[str]
    train: Sequence[str]


@cache
def corpus(language: str) -> Corpus:
    """Return shuffled fortunes without repeats, joined into documents."""
    folder = FORTUNES if language == GENERAL else FORTUNES / language
    files = [each for each in sorted(folder.glob("*")) if each.is_file() and not each.suffix]
    files = files or sorted(folder.glob("*.fortunes"))  # The Spanish package names them so.
    if not files:
        sys.exit(f"this benchmark needs text: apt-get install fortunes fortunes-{language}")
    texts = (file.read_text(encoding="utf-8", errors="ignore") for file in files)
    distinct = sorted({" ".join(fortune.split()) for text in texts for fortune in text.split("\n%\n")})
    fortunes = [each for each in distinct if sum(map(str.isalpha, each)) > LETTER_SHARE_MIN * len(each)]
    random.Random(0).shuffle(fortunes)
    documents = [""]
    for fortune in fortunes:
        if len(documents[-1]) >= DOCUMENT_CHARACTERS:
            documents.append("")
        documents[-1] += f"{fortune}\n"
    return Corpus(documents[:HELD_OUT_DOCUMENTS], documents[HELD_OUT_DOCUMENTS:])


def file_of(documents: Sequence[str]) -> Path:
    lines = "".join(json.dumps({"text": text}) + "\n" for text in documents).encode()
    file = FOLDER / f"{blake3(lines).hexdigest(8)}.jsonl"
    if not file.exists():
        FOLDER.mkdir(exist_ok=True)
        file.write_bytes(lines)
    return file
