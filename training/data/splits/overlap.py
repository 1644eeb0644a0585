"""Finds the trained text that documents have in common, as reposts and windows of a chat do. No I/O."""

import unicodedata
from array import array
from collections.abc import Callable, Iterator, Set
from itertools import accumulate, chain, pairwise

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import Completion, Conversation, Document, Text, message_line
from gossamer.training.data.folding import folded, origins

ANSWER_CHARACTERS_MIN = 40
"""A shorter answer, counted with its role, is the same as another only if what precedes it is too."""
EXCERPT_BYTES = 128
"""Long enough that unrelated texts do not share an excerpt."""
ANCHOR_DISTANCE = 32
"""The mean distance between the excerpts of a plain text, in bytes."""
_MULTIPLIERS = np.frombuffer(blake3(b"excerpts").digest(EXCERPT_BYTES), "<u8") | np.uint64(1)
_ANCHOR_MAX = np.uint64(2**64 // ANCHOR_DISTANCE)
LINE_BYTES_MIN = 48
"""Shorter lines recur in unrelated texts."""
SPACES = b" \t\r"
MARGIN_BYTES = 256
"""A copied passage may reach this far beyond its excerpts, unless its line ends."""
WITHHELD_SHARE_MAX = 0.25
"""If more of the training text is also held out, it stays, and the overlap is reported."""
SHARE_MIN = 0.05
"""Documents overlap if this much of one's trained text is also in the others."""
LINKED_MAX = 32
"""A text in more documents than this is a stock phrase, which does not tie them together."""
TEXTS_MAX = 4_000_000
"""This bounds the memory. Later documents are not compared."""

Mask = NDArray[np.bool_]
Span = tuple[int, int]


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
    if isinstance(document, Text):
        return _sized(excerpts(folded(document.text))[0], document)
    return {hash_of(folded(text)): max(1, size) for text, size in answers(document)}


def typed_texts(document: Document) -> dict[int, int]:
    """Like ``trained_texts``, but letter by letter.

    These guide the choice of held-out passages, which is part of what a run spec means, and so must never change.
    """
    if isinstance(document, Text):
        return _sized(excerpts(document.text.encode().translate(None, SPACES))[0], document)
    return {hash_of(text.encode()): max(1, size) for text, size in answers(document, len)}


def _sized(hashes: list[int], document: Text) -> dict[int, int]:
    return dict.fromkeys(hashes, max(1, len(document.text.encode()) // len(hashes)))


def without(document: Document, hashes: Set[int]) -> Document | None:
    """Return what may be trained of ``document`` if the texts with these ``hashes`` may not.

    Plain text loses the lines that have them. Other documents are kept or left out whole.
    """
    if not hashes:
        return document
    if not isinstance(document, Text):
        texts = trained_texts(document)
        shared = sum(size for key, size in texts.items() if key in hashes)
        return None if shared > SHARE_MIN * sum(texts.values()) else document
    found, spans = excerpts(folded(document.text))
    if hashes.isdisjoint(found):
        return document
    copied = sorted(span for key, span in zip(found, spans, strict=True) if key in hashes)
    text = b"".join(_around(document.text, copied)).decode(errors="ignore")
    return Text(text, document.ends) if text.strip() else None


def _around(text: str, spans: list[Span]) -> Iterator[bytes]:
    """Yield the parts of ``text`` around the lines with ``spans``. A short gap probably belongs to the copy."""
    data, places, kept = text.encode(), origins(text), 0
    for start, end in spans if len(places) > EXCERPT_BYTES else ():
        first, last = places.take([start, end - 1], mode="clip").tolist()
        low = max(first - MARGIN_BYTES, data.rfind(b"\n", 0, first) + 1)
        if low - kept >= EXCERPT_BYTES:
            yield data[kept:low]
        kept = max(kept, data.find(b"\n", last, last + MARGIN_BYTES) + 1 or last + MARGIN_BYTES)
    if kept and len(data) - kept >= EXCERPT_BYTES:
        yield data[kept:]


def excerpts(data: bytes) -> tuple[list[int], Iterator[Span]]:
    """Return the hashes of a text's excerpts, and their places in the text without its line breaks.

    The excerpts are its long lines, its beginning, its end, and parts that a hash of their first bytes selects.
    Shifted copies of a text thus have the same ones, whatever its script and its punctuation.
    """
    data = b"".join(lines := data.split(b"\n"))
    if (count := len(data) - EXCERPT_BYTES + 1) <= 1:
        return [hash_of(data)], iter([(0, len(data))])
    words = np.ndarray((count, len(_MULTIPLIERS)), "<u8", data, strides=(1, 8))
    is_chosen = words[:, 0] * _MULTIPLIERS[0] < _ANCHOR_MAX
    is_chosen[0] = is_chosen[-1] = True
    chosen = words[starts := is_chosen.nonzero()[0]]
    hashes = ((chosen ^ chosen >> np.uint64(29)) @ _MULTIPLIERS).tolist()
    line_spans = pairwise(accumulate(map(len, lines), initial=0))
    return hashes + [hash_of(line) for line in lines if len(line) >= LINE_BYTES_MIN], chain(
        ((start, start + EXCERPT_BYTES) for start in map(int, starts)),
        ((start, end) for start, end in line_spans if end - start >= LINE_BYTES_MIN),
    )


def hash_of(text: bytes) -> int:
    return int.from_bytes(blake3(text).digest(8))


def _letters(text: str) -> int:
    return len(unicodedata.normalize("NFC", text))


def answers(
    document: Completion | Conversation, length: Callable[[str], int] = _letters
) -> Iterator[tuple[str, int]]:
    """Yield each trained answer with what identifies it, and its own length."""
    if isinstance(document, Completion):
        yield _with_context([document.prompt, document.completion], 1, length), len(document.completion)
        return
    lines = list(map(message_line, document.messages))
    for at, message in enumerate(document.messages):
        if message.is_trained:
            yield _with_context(lines, at, length), len(lines[at])


def _with_context(turns: list[str], at: int, length: Callable[[str], int]) -> str:
    text = turns[at]
    while at and length(text) < ANSWER_CHARACTERS_MIN:
        at -= 1
        text = turns[at] + text
    return text


class TextCollector:
    def __init__(self) -> None:
        self._numbers, self._hashes, self._sizes = array("I"), array("Q"), array("I")

    def add(self, number: int, texts: dict[int, int]) -> None:
        self._numbers.extend([number] * len(texts))
        self._hashes.extend(texts)
        self._sizes.extend(texts.values())

    @property
    def is_full(self) -> bool:
        return len(self._hashes) >= TEXTS_MAX

    def index(self, distinct: NDArray[np.intp], is_first: Mask) -> TextIndex:
        """Index the first copy of each document, under its number in ``distinct``."""
        numbers, hashes, sizes = map(np.asarray, (self._numbers, self._hashes, self._sizes))
        kept = is_first[numbers]
        return TextIndex(
            distinct[numbers[kept]], hashes[kept], sizes[kept].astype(np.float64), int(is_first.sum())
        )


class TextIndex:
    """The trained texts of ``count`` distinct documents. Each array has one entry for each text in a document."""

    def __init__(
        self, owners: NDArray[np.intp], hashes: NDArray[np.uint64], sizes: NDArray[np.float64], count: int
    ) -> None:
        self._owners, self._hashes, self._sizes, self._count = owners, hashes, sizes, count
        _, first, text, copies = np.unique(hashes, return_index=True, return_inverse=True, return_counts=True)
        self._texts, self._first_owners, self._copies = text, owners[first][text], copies[text]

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
        return np.unique(self._hashes[held[self._owners] & ~self._is_among(~held[self._owners])])

    def shared(self, held: Mask) -> Mask:
        """Return which documents have a text of one that is not ``held``."""
        return np.bincount(self._owners, self._is_among(~held[self._owners]), self._count) > 0

    def removable(self, held: Mask, protected: Mask) -> NDArray[np.uint64]:
        """Return the hashes of the ``held`` and ``protected`` texts that can be taken out of the other documents."""
        is_held = held[self._owners]
        is_copy = self._is_among(is_held & protected[self._owners]) & ~is_held & (self._copies <= LINKED_MAX)
        is_affordable = self._sizes[is_copy].sum() <= WITHHELD_SHARE_MAX * self._sizes[~is_held].sum()
        return np.unique(self._hashes[is_copy & is_affordable])

    def trained_among(self, hashes: NDArray[np.uint64], held: Mask) -> NDArray[np.uint64]:
        """Return those of ``hashes`` that a document has which is not ``held``."""
        return hashes[np.isin(hashes, self._hashes[~held[self._owners]])]

    def overlap(self, held: Mask, withheld: NDArray[np.uint64]) -> Overlap:
        """The texts with the hashes in ``withheld`` are not trained."""
        is_held = held[self._owners]
        hashes, sizes = self._hashes[is_held], self._sizes[is_held]
        if not len(hashes):
            return NO_OVERLAP
        trained = sizes[self._is_among(~is_held)[is_held] & ~np.isin(hashes, withheld)].sum()
        distinct = sizes[np.unique(hashes, return_index=True)[1]].sum()
        return Overlap(float(trained / sizes.sum()), float(sizes.sum() / distinct))

    def _is_among(self, entries: Mask) -> Mask:
        """Return which entries have the text of one of ``entries``."""
        is_found = np.zeros(len(entries), np.bool_)
        is_found[self._texts[entries]] = True
        return is_found[self._texts]
