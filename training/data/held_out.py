"""Which documents a node learns from, and which are held out to measure on.

Owns the split. About a tenth of the bytes is held out, by document: those of the lowest hashes, so that members who
have the same documents among others hold out nearly the same ones. Documents longer than about a twentieth of all text
are cut at line breaks first, and equal ones count once. Sees text and never files, so that text which is saved another
way is split alike.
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

from gossamer.training.data.documents import DataError, Document, Text, plain
from gossamer.training.data.text_files import line_end

HELD_OUT_SHARE = 10
"""One of so many bytes."""
SHARES_MIN = 20
"""Text is cut so that there are about as many pieces, or more."""
WHOLE_CHARACTERS_MAX = 128 << 10
PIECE_CHARACTERS_MAX = 32 << 10
PIECE_CHARACTERS_MIN = 64


class Piece(NamedTuple):
    """A document, or what was cut from one."""

    document: Document
    source: int
    """Which document of all it is from."""
    key: int
    """By which pieces are ordered: the first bytes of its hash."""
    text: bytes
    """As a model of bytes reads it."""


@dataclass(frozen=True, slots=True, eq=False)
class Split:
    """For each piece, in the order of reading, what becomes of it."""

    whole_max: int
    """Characters of the longest document that is not cut."""
    keys: NDArray[np.uint64]
    sizes: NDArray[np.int64]
    train: NDArray[np.bool_]
    held_out: NDArray[np.bool_]

    @classmethod
    def of(cls, documents: Iterable[Document]) -> Split:
        """Decides it, reading each document once. Raises DataError where nothing could be held out."""
        whole_max, documents = _whole_max(iter(documents))
        found = array("Q")
        for piece in _pieces(documents, whole_max):
            found.extend((piece.key, len(piece.text)))
        table = np.frombuffer(found, np.uint64).reshape(-1, 2)
        keys, sizes = table[:, 0], table[:, 1].astype(np.int64)
        _, first = np.unique(keys, return_index=True)
        if len(first) < 2:
            raise DataError(
                f"the text is too short: {sizes.sum():,} bytes in one piece",
                why="some of it is set aside to measure the model on",
                fix="add text, or another document",
            )
        train, held_out = np.zeros(len(keys), np.bool_), np.zeros(len(keys), np.bool_)
        held = _held_out(sizes[first])
        held_out[first[held]] = True
        train[first[~held]] = True
        return cls(whole_max, keys, sizes, train, held_out)

    @property
    def train_bytes(self) -> int:
        """That are learned from."""
        return int(self.sizes[self.train].sum())

    @property
    def held_out_share(self) -> float:
        """Of the bytes."""
        return float(self.sizes[self.held_out].sum() / self.sizes[self.held_out | self.train].sum())

    def measured(self, bytes_max: int) -> NDArray[np.bool_]:
        """The held-out pieces of the lowest hashes, up to ``bytes_max`` and the one that goes beyond it."""
        chosen = np.zeros_like(self.held_out)
        held = np.flatnonzero(self.held_out)
        held = held[np.argsort(self.keys[held])]
        before = np.cumsum(self.sizes[held]) - self.sizes[held]
        chosen[held[before < bytes_max]] = True
        return chosen

    def pieces(self, documents: Iterable[Document]) -> Iterator[tuple[int, Piece]]:
        """The pieces of the same documents, read again, and their numbers. Raises DataError if they are others now."""
        count = 0
        for count, piece in enumerate(_pieces(documents, self.whole_max), start=1):
            if count > len(self.keys) or piece.key != self.keys[count - 1]:
                raise _changed()
            yield count - 1, piece
        if count != len(self.keys):
            raise _changed()


def _held_out(sizes: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Of pieces of these sizes, by ascending hash, those that are held out: never all, and at least one."""
    total = sizes.sum()
    fits = sizes * 5 <= total
    before = np.cumsum(sizes * fits) - sizes * fits
    held: NDArray[np.bool_] = fits & (before * HELD_OUT_SHARE < total)
    if not held.any():
        held[np.argmin(sizes)] = True
    return held


def _whole_max(documents: Iterator[Document]) -> tuple[int, Iterator[Document]]:
    """The length above which documents are cut, and all documents. It is a power of two, so that members with about as
    much text cut the same documents at the same places."""
    first, known, total = [], set(), 0
    for document in documents:
        first.append(document)
        if document not in known:
            known.add(document)
            total += len(document.text if isinstance(document, Text) else plain(document))
        if total >= SHARES_MIN * WHOLE_CHARACTERS_MAX:
            break
    share = min(max(total // SHARES_MIN, PIECE_CHARACTERS_MIN), WHOLE_CHARACTERS_MAX)
    return 1 << (share.bit_length() - 1), chain(first, documents)


def _pieces(documents: Iterable[Document], whole_max: int) -> Iterator[Piece]:
    for source, document in enumerate(documents):
        for part in _cut(document, whole_max):
            text = plain(part)
            yield Piece(part, source, int.from_bytes(blake3(text).digest(length=8), "big"), text)


def _cut(document: Document, whole_max: int) -> Iterator[Document]:
    if not isinstance(document, Text) or len(document.text) <= whole_max:
        yield document
        return
    text, size, start = document.text, min(whole_max, PIECE_CHARACTERS_MAX), 0
    while start < len(text):
        end = line_end(text, start, start + size) if start + size < len(text) else len(text)
        yield Text(text[start:end], ends=document.ends and end == len(text))
        start = end


def _changed() -> DataError:
    return DataError(
        "the data changed while they were being read",
        why="what is held out would be learned from",
        fix="start again when nothing writes there any more",
    )
