"""Different kinds of text, for members whose data differs."""

from collections.abc import Mapping
from functools import cache
from importlib import import_module
from pathlib import Path

import matplotlib
import torch
from blake3 import blake3

from gossamer.training.data.batches.corpus import Corpus

KIND_BYTES = 4 << 20


@cache
def texts() -> dict[str, Corpus]:
    """Load four kinds of text that ship with Python and the project's dependencies."""
    topics: Mapping[str, str] = import_module("pydoc_data.topics").topics
    return {
        "Python": Corpus.load("stdlib", None),
        "C++": Corpus.of(_files(Path(torch.__file__).parent / "include", "*.h")),
        "English": Corpus.of([text.encode() for text in topics.values()]),
        "font metrics": Corpus.of(_files(Path(matplotlib.get_data_path(), "fonts"), "*.afm")),
    }


def _files(folder: Path, pattern: str) -> list[bytes]:
    contents, size = [], 0
    for file in sorted(folder.rglob(pattern), key=lambda file: blake3(file.name.encode()).digest()):
        contents.append(file.read_bytes())
        size += len(contents[-1])
        if size > KIND_BYTES:
            break
    return contents
