"""Splits a node's documents into training data and held-out data.

About a tenth of the bytes is held out. The documents with the lowest hashes are chosen, so members with
overlapping data hold out nearly the same documents. Documents longer than about a twentieth of all text are
first cut into passages at line breaks, and duplicates count once. The split depends only on the text, not on
how it is stored.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import DataError, Document, Text, document_bytes
from gossamer.training.data.text_files import line_end

HELD_OUT_SHARE = 10
"""One in this many bytes is held out."""
PASSAGES_MIN = 20
"""Text is cut into roughly this many passages or more."""
WHOLE_CHARACTERS_MAX = 128 << 10
PASSAGE_CHARACTERS_MAX = 32 << 10
PASSAGE_CHARACTERS_MIN = 64


class Passage(NamedTuple):
    document: Document
    source: int
    """Index of the document it came from."""
    key: int
    """Sort key: the first bytes of its hash."""
    text: bytes


@dataclass(frozen=True, slots=True, eq=False)
class Split:
    """The assignment of each passage, in reading order, to training or held-out data. Duplicates get neither."""

    whole_max: int
    """Documents with more characters than this are cut."""
    keys: NDArray[np.uint64]
    sizes: NDArray[np.int64]
    train: NDArray[np.bool_]
    held_out: NDArray[np.bool_]

    @classmethod
    def of(cls, documents: Iterable[Document]) -> Split:
        """Compute the split in one pass over ``documents``. Raises DataError if nothing can be held out."""
        whole_max, documents = _whole_max(iter(documents))
        entries = array("Q")
        for passage in _passages(documents, whole_max):
            entries.extend((passage.key, len(passage.text)))
        table = np.frombuffer(entries, np.uint64).reshape(-1, 2)
        keys, sizes = table[:, 0], table[:, 1].astype(np.int64)
        _, first = np.unique(keys, return_index=True)
        if len(first) < 2:
            raise DataError(
                f"the text is too short: {sizes.sum():,} bytes in a single passage",
                why="some of it is held out for evaluation",
                fix="add text, or another document",
            )
        train, held_out = np.zeros(len(keys), np.bool_), np.zeros(len(keys), np.bool_)
        held = _held_out(sizes[first])
        held_out[first[held]] = True
        train[first[~held]] = True
        return cls(whole_max, keys, sizes, train, held_out)

    @property
    def held_out_share(self) -> float:
        return float(self.sizes[self.held_out].sum() / self.sizes[self.held_out | self.train].sum())

    def evaluated(self, bytes_max: int) -> NDArray[np.bool_]:
        """Return a mask of the held-out passages to evaluate on: lowest hashes first, up to ``bytes_max``."""
        chosen = np.zeros_like(self.held_out)
        held = np.flatnonzero(self.held_out)
        held = held[np.argsort(self.keys[held])]
        before = np.cumsum(self.sizes[held]) - self.sizes[held]
        chosen[held[before < bytes_max]] = True
        return chosen

    def passages(self, documents: Iterable[Document]) -> Iterator[tuple[int, Passage]]:
        """Re-read the same documents and yield their numbered passages. Raises DataError if they have changed."""
        count = 0
        for count, passage in enumerate(_passages(documents, self.whole_max), start=1):
            if count > len(self.keys) or passage.key != self.keys[count - 1]:
                raise _changed()
            yield count - 1, passage
        if count != len(self.keys):
            raise _changed()


def _held_out(sizes: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return a mask of the passages to hold out, given their sizes in hash order. Picks at least one, never all."""
    total = sizes.sum()
    fits = sizes * 5 <= total
    before = np.cumsum(sizes * fits) - sizes * fits
    held: NDArray[np.bool_] = fits & (before * HELD_OUT_SHARE < total)
    if not held.any():
        held[np.argmin(sizes)] = True
    return held


def _whole_max(documents: Iterator[Document]) -> tuple[int, Iterator[Document]]:
    """Return the length above which documents are cut, and an iterator over all documents.

    The length is a power of two, so members with similar amounts of text cut documents at the same positions.
    """
    first, seen, total = [], set(), 0
    for document in documents:
        first.append(document)
        if document not in seen:
            seen.add(document)
            total += len(document.text if isinstance(document, Text) else document_bytes(document))
        if total >= PASSAGES_MIN * WHOLE_CHARACTERS_MAX:
            break
    share = min(max(total // PASSAGES_MIN, PASSAGE_CHARACTERS_MIN), WHOLE_CHARACTERS_MAX)
    return 1 << (share.bit_length() - 1), chain(first, documents)


def _passages(documents: Iterable[Document], whole_max: int) -> Iterator[Passage]:
    for source, document in enumerate(documents):
        for part in _cut(document, whole_max):
            text = document_bytes(part)
            yield Passage(part, source, int.from_bytes(blake3(text).digest(length=8), "big"), text)


def _cut(document: Document, whole_max: int) -> Iterator[Document]:
    if not isinstance(document, Text) or len(document.text) <= whole_max:
        yield document
        return
    text, size, start = document.text, min(whole_max, PASSAGE_CHARACTERS_MAX), 0
    while start < len(text):
        end = line_end(text, start, start + size) if start + size < len(text) else len(text)
        yield Text(text[start:end], ends=document.ends and end == len(text))
        start = end


def _changed() -> DataError:
    return DataError(
        "the data changed while they were being read",
        why="held-out text could end up in the training data",
        fix="start again once nothing is writing to the files",
    )
