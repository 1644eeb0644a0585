"""Splits a node's documents into training data and held-out data.

A ``HeldOutSize`` says how much is held out. The documents with the lowest hashes are chosen, so members with
overlapping data hold out nearly the same documents. Documents longer than about a twentieth of all text are
first cut into passages at line breaks. The split depends only on the text, not on how it is stored. If the user
supplies validation data, that is held out instead. Equal passages never fall on both sides. Neither do overlapping
ones, where that is possible; the overlap that remains is measured.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import DataError, Document, Text, document_bytes
from gossamer.training.data.files.text_files import line_end
from gossamer.training.data.read_report import ReadReport, SkipReason
from gossamer.training.data.splits.overlap import Overlap, TextCollector, TextIndex

HELD_OUT_SHARE = 10
"""One in this many bytes is held out by default."""
PASSAGES_MIN = 20
"""Text is cut into roughly this many passages or more."""
WHOLE_CHARACTERS_MAX = 128 << 10
PASSAGE_CHARACTERS_MAX = 32 << 10
PASSAGE_CHARACTERS_MIN = 64
EVALUATED_PASSAGES_MIN, SHORT_PASSAGE_CHARACTERS = 8, 4 << 10
"""Long texts are cut so that this many passages are evaluated, but not below this length for that purpose."""


class HeldOutSize(NamedTuple):
    share: float = 1 / HELD_OUT_SHARE
    bytes_max: int = sys.maxsize
    """The most that is evaluated."""


A_TENTH = HeldOutSize()


class HeldKeys(NamedTuple):
    """The passages that were held out of an earlier version of the data."""

    whole_max: int
    keys: tuple[int, ...]


class Passage(NamedTuple):
    document: Document
    source: int
    """Index of the document it came from."""
    key: int
    """Sort key: the first bytes of its hash."""
    text: bytes


@dataclass(frozen=True, slots=True, eq=False)
class Split:
    """The assignment of each passage, in reading order, to training or held-out data. A dropped repeat gets neither."""

    whole_max: int
    """Documents with more characters than this are cut."""
    keys: NDArray[np.uint64]
    sizes: NDArray[np.int64]
    train: NDArray[np.bool_]
    held_out: NDArray[np.bool_]
    validation_start: int
    """The number of the first passage that comes from validation files."""
    overlap: Overlap
    unseen: NDArray[np.uint64]
    """The hashes of the held-out texts that no training passage has."""

    @classmethod
    def of(
        cls,
        documents: Iterable[Document],
        validation: Iterable[Document] = (),
        *,
        keep_repeats: bool = False,
        size: HeldOutSize = A_TENTH,
        pinned: HeldKeys | None = None,
    ) -> Split:
        """Compute the split in one pass over the documents. Raises DataError if nothing can be held out.

        With ``keep_repeats``, every copy of a training passage is trained on. A held-out one always counts once.
        """
        whole_max, documents = (pinned.whole_max, documents) if pinned else _whole_max(iter(documents))
        if not pinned:
            whole_max = min(
                whole_max, max(SHORT_PASSAGE_CHARACTERS, size.bytes_max // EVALUATED_PASSAGES_MIN)
            )
        entries, collector = array("Q"), TextCollector()
        for source in (documents, validation):
            validation_start = len(entries) // 2
            for passage in passages_of(source, whole_max):
                collector.add(len(entries) // 2, passage.document)
                entries.extend((passage.key, len(passage.text)))
        table = np.frombuffer(entries, np.uint64).reshape(-1, 2)
        keys, sizes = table[:, 0], table[:, 1].astype(np.int64)
        _, first, distinct, copies = np.unique(
            keys, return_index=True, return_inverse=True, return_counts=True
        )
        is_first = np.zeros(len(keys), np.bool_)
        is_first[first] = True
        texts, is_repeated = collector.index(distinct, is_first), (copies > 1) & keep_repeats
        held = first >= validation_start
        takes_share = size.share > 0 and validation_start == len(keys)
        if takes_share and len(first) < 2:
            raise DataError(
                f"the text is too short: {sizes.sum():,} bytes in a single passage",
                why="some of it is held out for evaluation",
                fix="add text, or another document",
            )
        if takes_share and pinned:
            held = np.isin(keys[first], np.array(pinned.keys, np.uint64))
        elif takes_share:
            held = _held_out_unseen(sizes[first], size, is_repeated, texts)
        train = ~held[distinct] & (is_first | keep_repeats)
        train[validation_start:] = False
        return cls(
            whole_max,
            keys,
            sizes,
            train,
            held[distinct] & is_first,
            validation_start,
            texts.overlap(held),
            texts.unseen(held),
        )

    def report_unused(self, report: ReadReport) -> None:
        """Count the passages that are neither trained on nor held out."""
        unused = ~(self.train | self.held_out)
        start = self.validation_start
        also_trained = int(np.isin(self.keys[start:], self.keys[:start]).sum())
        report.skip(SkipReason.ALSO_TRAINED, count=also_trained)
        report.skip(SkipReason.REPEAT, count=int(unused.sum()) - also_trained)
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
        """Re-read the same documents and yield their numbered passages. Raises DataError if they have changed."""
        count = 0
        for count, passage in enumerate(passages_of(documents, self.whole_max), start=1):
            if count > len(self.keys) or passage.key != self.keys[count - 1]:
                raise _changed()
            yield count - 1, passage
        if count != len(self.keys):
            raise _changed()


def _held_out_unseen(
    sizes: NDArray[np.int64], size: HeldOutSize, is_repeated: NDArray[np.bool_], texts: TextIndex
) -> NDArray[np.bool_]:
    """Like ``_held_out``. A minority of overlapping passages is trained on, and a majority is divided by groups."""
    overlaps, total = texts.overlapping(), sizes.sum()
    if sizes[is_repeated | overlaps].sum() * 2 <= total:
        return _held_out(sizes, size, is_repeated | overlaps)
    groups = texts.groups()
    fits = np.bincount(groups, sizes)[groups] <= min(total / 5, size.bytes_max)
    _, groups, members = np.unique(
        np.where(fits, groups, np.arange(len(sizes))), return_inverse=True, return_counts=True
    )
    avoided = is_repeated | (overlaps & (members[groups] == 1))
    if sizes[avoided].sum() * 2 > total:
        avoided = is_repeated
    return _held_out(np.bincount(groups, sizes).astype(np.int64), size, np.bincount(groups, avoided) > 0)[
        groups
    ]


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


def _whole_max(documents: Iterator[Document]) -> tuple[int, Iterator[Document]]:
    """Return the length above which documents are cut, and an iterator over all documents.

    The length is a power of two, so members with similar amounts of text cut documents at the same positions.
    """
    seen: dict[Document, Document] = {}
    first, total = [], 0
    for document in documents:
        is_new = document not in seen
        first.append(seen.setdefault(document, document))  # Copies share one object, to save memory.
        if is_new:
            total += len(document.text if isinstance(document, Text) else document_bytes(document))
        if total >= PASSAGES_MIN * WHOLE_CHARACTERS_MAX:
            break
    share = min(max(total // PASSAGES_MIN, PASSAGE_CHARACTERS_MIN), WHOLE_CHARACTERS_MAX)
    return 1 << (share.bit_length() - 1), chain(first, documents)


def passages_of(documents: Iterable[Document], whole_max: int) -> Iterator[Passage]:
    for source, document in enumerate(documents):
        for part in _cut(document, whole_max):
            text = document_bytes(part)
            yield Passage(part, source, int.from_bytes(blake3(text).digest(length=8), "big"), text)


def cut_around(documents: Iterable[Document], passages: Sequence[str], whole_max: int) -> Iterator[Document]:
    """Cut long texts at both ends of ``passages``, so that these keep their keys wherever they have moved."""
    for document in documents:
        if not isinstance(document, Text) or len(document.text) <= whole_max:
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
