"""Splits a node's documents into training data and held-out data.

A ``HeldOutSize`` says how much is held out. The documents with the lowest hashes are chosen, so members with
overlapping data hold out nearly the same documents. Documents longer than about a twentieth of all text are
first cut into passages at line breaks. The split depends only on the text, not on how it is stored. If the user
supplies validation data, that is held out instead. Equal texts count once, and equal passages never fall on both sides.
Neither do overlapping ones, however they are typed, where that is possible; the overlap that remains is measured.
"""

import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import DataError, Document, Text, document_bytes
from gossamer.training.data.files.text_files import line_end
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.data.splits.overlap import (
    Mask,
    Overlap,
    TextCollector,
    trained_texts,
    typed_texts,
    without,
)

HELD_OUT_SHARE = 10
"""One in this many bytes is held out by default."""
PASSAGES_MIN = 20
"""Text is cut into roughly this many passages or more."""
WHOLE_CHARACTERS_MAX = 128 << 10
PASSAGE_CHARACTERS_MAX = 32 << 10
PASSAGE_CHARACTERS_MIN = 64
EVALUATED_PASSAGES_MIN, SHORT_PASSAGE_CHARACTERS = 8, 4 << 10
"""Long texts are cut so that this many passages are evaluated, but not below this length for that purpose."""
REMOVED = "copies of held-out passages are left out of the training text"


class HeldOutSize(NamedTuple):
    share: float = 1 / HELD_OUT_SHARE
    bytes_max: int = sys.maxsize
    """The most that is evaluated."""


A_TENTH = HeldOutSize()


class HeldKeys(NamedTuple):
    """The passages that were held out of an earlier version of the data."""

    whole_max: int
    keys: tuple[int, ...]
    withheld: tuple[int, ...] = ()
    """As in ``Split``."""


class Passage(NamedTuple):
    document: Document
    source: int
    """Index of the document it came from."""
    key: int
    """Sort key: the first bytes of its hash."""
    text: bytes

    def without(self, hashes: frozenset[int]) -> Passage | None:
        """Return what may be trained if the texts with these ``hashes`` may not. It keeps the key."""
        if (rest := without(self.document, hashes)) is self.document:
            return self
        return self._replace(document=rest, text=document_bytes(rest)) if rest else None


class PassageTable:
    """The passages of the training documents and then of the validation files, read in one pass.

    ``texts_of`` gives the hashes in ``typed``, which guide the choice. ``texts`` finds copies in any form. These,
    ``first`` and ``copies`` concern the distinct passages in the order of their keys, and the other arrays all
    passages in reading order.
    """

    def __init__(
        self,
        documents: Iterable[Document],
        validation: Iterable[Document],
        whole_max: int,
        texts_of: Callable[[Document], dict[int, int]] = typed_texts,
    ) -> None:
        entries, typed, texts = array("Q"), TextCollector(), TextCollector()
        for source in (documents, validation):
            self.validation_start = len(entries) // 4
            for passage in passages_of(source, whole_max):
                for collector, hashes_of in ((typed, texts_of), (texts, trained_texts)):
                    if not collector.is_full:
                        collector.add(len(entries) // 4, hashes_of(passage.document))
                entries.extend(
                    (passage.key, len(passage.text), passage.source, isinstance(passage.document, Text))
                )
        self.keys, sizes, self.sources, is_plain = np.frombuffer(entries, np.uint64).reshape(-1, 4).T
        self.sizes, self.is_plain = sizes.astype(np.int64), is_plain > 0
        _, self.first, self.distinct, self.copies = np.unique(
            self.keys, return_index=True, return_inverse=True, return_counts=True
        )
        self.is_first = np.zeros(len(self.keys), np.bool_)
        self.is_first[self.first] = True
        self.typed, self.texts = (each.index(self.distinct, self.is_first) for each in (typed, texts))

    def choose(self, size: HeldOutSize, is_repeated: Mask) -> Mask:
        """Return which distinct passages to hold out.

        A minority of overlapping passages is trained on, and a majority is divided by groups.
        """
        sizes, overlaps = self.sizes[self.first], self.typed.overlapping()
        total = sizes.sum()
        if sizes[is_repeated | overlaps].sum() * 2 <= total:
            return _held_out(sizes, size, is_repeated | overlaps)
        groups = self.typed.groups()
        fits = np.bincount(groups, sizes)[groups] <= min(total / 5, size.bytes_max)
        _, groups, members = np.unique(
            np.where(fits, groups, np.arange(len(sizes))), return_inverse=True, return_counts=True
        )
        avoided = is_repeated | (overlaps & (members[groups] == 1))
        if sizes[avoided].sum() * 2 > total:
            avoided = is_repeated
        group_sizes = np.bincount(groups, sizes).astype(np.int64)
        return _held_out(group_sizes, size, np.bincount(groups, avoided) > 0)[groups]


@dataclass(frozen=True, slots=True, eq=False)
class Split:
    """The assignment of each passage, in reading order, to training or held-out data. A dropped repeat gets neither."""

    whole_max: int
    """Documents with more characters than this are cut."""
    keys: NDArray[np.uint64]
    sizes: NDArray[np.int64]
    sources: NDArray[np.uint64]
    train: NDArray[np.bool_]
    held_out: NDArray[np.bool_]
    validation_start: int
    """The number of the first passage that comes from validation files."""
    overlap: Overlap
    removed: frozenset[int]
    """The hashes of the held-out texts that are cut out of the training passages."""
    withheld: frozenset[int]
    """These, and those that no training passage has. Further data must not train on them."""

    @classmethod
    def of(
        cls,
        documents: Iterable[Document],
        validation: Iterable[Document] = (),
        *,
        size: HeldOutSize = A_TENTH,
        pinned: HeldKeys | None = None,
    ) -> Split:
        """Compute the split in one pass over the documents. Raises DataError if nothing can be held out.

        Every copy of a conversation or a pair is trained on, unless it is held out. A text counts once.
        """
        whole_max, documents = (pinned.whole_max, documents) if pinned else whole_max_of(documents, size)
        table = PassageTable(documents, validation, whole_max)
        keys, texts, is_plain = table.keys, table.texts, table.is_plain[table.first]
        held, removed = table.first >= table.validation_start, np.zeros(0, np.uint64)
        takes_share = size.share > 0 and table.validation_start == len(keys)
        if takes_share and len(held) < 2:
            raise DataError(
                f"the text is too short: {table.sizes.sum():,} bytes in a single passage",
                why="some of it is held out for evaluation",
                fix="add text, or another document",
            )
        if takes_share and pinned:
            held = np.isin(keys[table.first], np.array(pinned.keys, np.uint64))
            removed = texts.trained_among(np.array(pinned.withheld, np.uint64), held)
        elif takes_share:
            held = table.choose(size, (table.copies > 1) & ~is_plain)
            # A record that was chosen despite its copies shares a fact with them, which must be learned.
            removed = texts.removable(held, is_plain | ~table.typed.shared(held))
        train = ~held[table.distinct] & (table.is_first | ~table.is_plain)
        train[table.validation_start :] = False
        return cls(
            whole_max,
            keys,
            table.sizes,
            table.sources,
            train,
            held[table.distinct] & table.is_first,
            table.validation_start,
            texts.overlap(held, removed),
            frozenset(removed.tolist()),
            # Validation files may ask for trained facts on purpose, so they withhold nothing.
            frozenset([*removed.tolist(), *texts.unseen(held).tolist()] if takes_share else ()),
        )

    def report_unused(self, report: ReadReport) -> None:
        """Count what is neither trained on nor held out. Adjacent passages of a document count as one."""
        unused, start = ~(self.train | self.held_out), self.validation_start
        also_trained = np.isin(self.keys[start:], self.keys[:start])
        report.skip(SkipReason.ALSO_TRAINED, count=int(also_trained.sum()))
        unused[start:] &= ~also_trained
        continued = unused[1:] & unused[:-1] & (self.sources[1:] == self.sources[:-1])
        report.skip(SkipReason.REPEAT, count=int(unused.sum() - continued.sum()))
        if self.removed:
            report.note(REMOVED)
        if self.overlap.remark:
            report.note(self.overlap.remark)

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
        """Re-read the same documents and yield their numbered passages, without the ``removed`` texts.

        Raises DataError if they have changed.
        """
        count = 0
        for count, passage in enumerate(passages_of(documents, self.whole_max), start=1):
            if count > len(self.keys) or passage.key != self.keys[count - 1]:
                raise _changed()
            if trained := passage.without(self.removed) if self.train[count - 1] else passage:
                yield count - 1, trained
        if count != len(self.keys):
            raise _changed()


def _held_out(
    sizes: NDArray[np.int64], size: HeldOutSize, is_repeated: NDArray[np.bool_]
) -> NDArray[np.bool_]:
    """Return a mask of the passages to hold out, given their sizes in hash order. Picks at least one, never all."""
    total = sizes.sum()
    fits = sizes * 5 <= total
    if sizes[is_repeated].sum() * 2 <= total:
        fits &= ~is_repeated  # Repeating a few records is how users stress them, so those must be learned.
    before = np.cumsum(sizes * fits) - sizes * fits
    held: NDArray[np.bool_] = fits & (before * (1 / size.share) < total)
    held &= before < size.bytes_max
    # Next to a few huge documents, a small share of the bytes would be most of the others.
    held &= np.cumsum(held) <= 2 * size.share * len(sizes)
    if not held.any():
        held[np.argmin(sizes)] = True
    return held


def whole_max_of(documents: Iterable[Document], size: HeldOutSize) -> tuple[int, Iterator[Document]]:
    """Return the length above which documents are cut, and an iterator over all documents.

    The length is a power of two, so members with similar amounts of text cut documents at the same positions.
    """
    seen: dict[Document, Document] = {}
    documents, first, total = iter(documents), [], 0
    for document in documents:
        is_new = document not in seen
        first.append(seen.setdefault(document, document))  # Copies share one object, to save memory.
        if is_new:
            total += len(document.text if isinstance(document, Text) else document_bytes(document))
        if total >= PASSAGES_MIN * WHOLE_CHARACTERS_MAX:
            break
    share = min(max(total // PASSAGES_MIN, PASSAGE_CHARACTERS_MIN), WHOLE_CHARACTERS_MAX)
    evaluated_max = max(SHORT_PASSAGE_CHARACTERS, size.bytes_max // EVALUATED_PASSAGES_MIN)
    return min(1 << (share.bit_length() - 1), evaluated_max), chain(first, documents)


def passages_of(documents: Iterable[Document], whole_max: int) -> Iterator[Passage]:
    for source, document in enumerate(documents):
        for part in _cut(document, whole_max):
            text = document_bytes(part)
            yield Passage(part, source, int.from_bytes(blake3(text).digest(length=8), "big"), text)


def cut_around(documents: Iterable[Document], passages: Sequence[str], whole_max: int) -> Iterator[Document]:
    """Cut long texts at both ends of ``passages``, so that these keep their keys wherever they have moved."""
    for document in documents:
        if not passages or not isinstance(document, Text) or len(document.text) <= whole_max:
            yield document
            continue
        text, cuts = document.text, [0]
        for start, end in sorted(span for passage in passages for span in _spans(passage, text)):
            if start >= cuts[-1]:
                cuts += [start, end]
        for start, end in pairwise(dict.fromkeys([*cuts, len(text)])):
            yield Text(text[start:end], ends=document.ends and end == len(text))


def _spans(passage: str, text: str) -> Iterator[tuple[int, int]]:
    end = 0
    while (start := text.find(passage, end)) >= 0:
        yield start, (end := start + len(passage))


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
