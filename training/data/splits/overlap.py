"""Finds the trained text that documents have in common, as overlapping windows of a chat do. No I/O."""

from __future__ import annotations

import re
import zlib
from array import array
from collections.abc import Container, Iterator

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import Completion, Conversation, Document, Text, message_line

ANSWER_CHARACTERS_MIN = 40
"""A shorter answer, counted with its role, is the same as another only if what precedes it is too."""
EXCERPT_BYTES = 128
"""Long enough that unrelated texts do not share an excerpt."""
_EXCERPTS = re.compile(rb"[.\n]\s*+(?=(.{%d}))" % EXCERPT_BYTES, re.DOTALL)
"""Plain text is compared by the bytes that follow the end of each line or sentence."""
SENTENCE_BYTES_MAX = 256
"""A text whose sentences seem longer on average marks them in another way, as Thai and Chinese do."""
ANCHOR_DISTANCE = 64
"""The mean distance between the excerpts of such a text, in bytes: about one line."""
FIBONACCI_MULTIPLIER = 0x9E3779B97F4A7C15
THINNED_BYTES_MIN, THINNING = 8 << 10, 8
"""Of a longer text, one in this many excerpts is compared."""
SHARE_MIN = 0.05
"""Documents overlap if this much of one's trained text is also in the others."""
LINKED_MAX = 32
"""A text in more documents than this is a stock phrase, which does not tie them together."""
TEXTS_MAX = 2_000_000
"""This bounds the memory. Later documents are not compared."""

Mask = NDArray[np.bool_]


class Overlap(msgspec.Struct, frozen=True):
    trained: float = 0.0
    """The share of the held-out text that is also trained on. Prompts do not count."""
    copies: float = 1.0
    """How often a held-out text occurs among the held-out documents, on average."""

    @property
    def remark(self) -> str:
        return f"{self.trained:.0%} of the held-out text is also trained" if self.trained >= 0.005 else ""


NO_OVERLAP = Overlap()


def trained_texts(document: Document) -> dict[int, int]:
    """Return the hash of each trained text in ``document``, with the size that it stands for."""
    return {int.from_bytes(blake3(text).digest(8)): max(1, size) for text, size in _texts(document)}


def overlaps(document: Document, hashes: Container[int]) -> bool:
    texts = trained_texts(document)
    return sum(size for key, size in texts.items() if key in hashes) > SHARE_MIN * sum(texts.values())


def _texts(document: Document) -> Iterator[tuple[bytes, int]]:
    match document:
        case Text(text):
            excerpts = _EXCERPTS.findall(b"\n" + (data := text.encode()))
            if _is_unpunctuated(data):
                excerpts += _anchored_excerpts(data)
            if len(data) >= THINNED_BYTES_MIN:
                excerpts = [each for each in excerpts if not zlib.crc32(each) % THINNING]
            yield from ((each, len(data) // max(1, len(excerpts))) for each in excerpts or [data])
        case Completion(prompt, completion):
            yield _with_context([prompt, completion], 1), len(completion)
        case Conversation(messages):
            lines = list(map(message_line, messages))
            yield from (
                (_with_context(lines, at), len(lines[at]))
                for at, each in enumerate(messages)
                if each.is_trained
            )


def _is_unpunctuated(data: bytes) -> bool:
    return len(data) > SENTENCE_BYTES_MAX * (1 + data.count(b".") + data.count(b"\n"))


def _anchored_excerpts(data: bytes) -> list[bytes]:
    """Select excerpts by a hash of their first eight bytes, so that shifted copies of a text yield the same ones."""
    words = np.ndarray(len(data) - EXCERPT_BYTES, "<u8", data, strides=(1,))
    starts = np.flatnonzero(words * np.uint64(FIBONACCI_MULTIPLIER) < np.uint64(2**64 // ANCHOR_DISTANCE))
    return [data[start : start + EXCERPT_BYTES] for start in starts.tolist()]


def _with_context(turns: list[str], at: int) -> bytes:
    text = turns[at]
    while at and len(text) < ANSWER_CHARACTERS_MIN:
        at -= 1
        text = turns[at] + text
    return text.encode()


class TextCollector:
    def __init__(self) -> None:
        self._entries = array("Q")

    def add(self, number: int, document: Document) -> None:
        if len(self._entries) < 3 * TEXTS_MAX:
            for key, size in trained_texts(document).items():
                self._entries.extend((number, key, size))

    def index(self, distinct: NDArray[np.intp], is_first: Mask) -> TextIndex:
        """Index the first copy of each document, under its number in ``distinct``."""
        table = np.frombuffer(self._entries, np.uint64).reshape(-1, 3)
        owners, hashes, sizes = table[is_first[table[:, 0]]].T
        return TextIndex(distinct[owners], hashes, sizes.astype(np.float64), int(is_first.sum()))


class TextIndex:
    """The trained texts of ``count`` distinct documents. Each array has one entry for each text in a document."""

    def __init__(
        self, owners: NDArray[np.intp], hashes: NDArray[np.uint64], sizes: NDArray[np.float64], count: int
    ) -> None:
        self._owners, self._hashes, self._sizes, self._count = owners, hashes, sizes, count
        _, first, text, copies = np.unique(hashes, return_index=True, return_inverse=True, return_counts=True)
        self._first_owners, self._copies = owners[first][text], copies[text]

    def overlapping(self) -> Mask:
        """Return which documents overlap with others."""
        shared = np.bincount(self._owners, self._sizes * (self._copies > 1), self._count)
        return shared > SHARE_MIN * np.bincount(self._owners, self._sizes, self._count)

    def groups(self) -> NDArray[np.intp]:
        """Return for each document the lowest number among those that shared texts connect it with.

        Documents that differ only in their prompts stay apart: holding out all of them would withhold a fact.
        """
        parents = list(range(self._count))

        def root(number: int) -> int:
            while parents[number] != number:
                parents[number] = parents[parents[number]]
                number = parents[number]
            return number

        links = (self._owners != self._first_owners) & (self._copies <= LINKED_MAX)
        for pair in zip(self._owners[links].tolist(), self._first_owners[links].tolist(), strict=True):
            low, high = sorted(map(root, pair))
            parents[high] = low
        roots, contents = np.array([*map(root, range(self._count))]), np.zeros(self._count, np.uint64)
        np.bitwise_xor.at(contents, self._owners, self._hashes)
        return np.where(np.isin(roots, roots[contents != contents[roots]]), roots, np.arange(self._count))

    def unseen(self, held: Mask) -> NDArray[np.uint64]:
        """Return the hashes of the texts that only ``held`` documents have."""
        is_held = held[self._owners]
        return np.setdiff1d(self._hashes[is_held], self._hashes[~is_held])

    def overlap(self, held: Mask) -> Overlap:
        is_held = held[self._owners]
        hashes, sizes = self._hashes[is_held], self._sizes[is_held]
        if not len(hashes):
            return NO_OVERLAP
        trained = sizes[np.isin(hashes, self._hashes[~is_held])].sum()
        distinct = sizes[np.unique(hashes, return_index=True)[1]].sum()
        return Overlap(float(trained / sizes.sum()), float(sizes.sum() / distinct))
