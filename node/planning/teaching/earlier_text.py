"""Recognizes the text that an earlier run has trained or held out, also where an edit has moved it. No I/O."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Literal

import numpy as np

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.held_out_pin import SEARCHED_TEXTS_MAX, HeldOutPin
from gossamer.training.data.splits.held_out import PASSAGE_CHARACTERS_MAX, Passage, cut_around, passages_of
from gossamer.training.data.splits.overlap import trained_texts, without

Kind = Literal["new", "earlier", "held out"]


class _Hashes:
    """A set in eight bytes for each member."""

    def __init__(self, hashes: array[int]) -> None:
        self._sorted = np.frombuffer(hashes, np.uint64)
        self._sorted.sort()

    def __contains__(self, key: object) -> bool:
        assert isinstance(key, int)
        at = self._sorted.searchsorted(np.uint64(key))
        return bool(at < len(self._sorted) and int(self._sorted[at]) == key)


class EarlierText:
    def __init__(self, documents: Iterable[Document], pins: Sequence[HeldOutPin]) -> None:
        """``pins`` hold what was held out of ``documents``. Each may have cut long texts to another length."""
        self._whole_max = min(pin.whole_max for pin in pins)
        held = [each.document for pin in pins for each in pin.passages()]
        self._held = {each.key: each.document for each in passages_of(held, self._whole_max)}
        self._held_texts = {key for each in self._held.values() for key in trained_texts(each)}
        plain = (each.text for each in self._held.values() if isinstance(each, Text))
        self._cut_texts = [
            text for text in plain if 8 * len(text) >= min(self._whole_max, PASSAGE_CHARACTERS_MAX)
        ]
        keys, texts, stock_phrases = array("Q"), array("Q"), set[int]()
        for passage in (each for document in documents for each in self._passages(document)):
            if passage.key not in self._held:
                keys.append(passage.key)
                texts.extend(found := trained_texts(passage.document))
                stock_phrases |= found.keys() & self._held_texts
        self._keys, self._texts = _Hashes(keys), _Hashes(texts)
        self._held_texts -= stock_phrases.difference(*(pin.withheld for pin in pins))

    def divide(self, document: Document) -> Iterator[tuple[Kind, Document]]:
        """Yield the parts of ``document``. One whose passages are all of one kind stays whole."""
        found = filter(None, map(self._part_of, self._passages(document)))
        for kind, group in groupby(found, itemgetter(0)):
            parts = [part for _, part in group]
            if kind == "held out" or len(parts) == 1:
                yield from ((kind, part) for part in parts)
            else:
                texts = [part for part in parts if isinstance(part, Text)]
                yield kind, Text("".join(part.text for part in texts), texts[-1].ends)

    def _passages(self, document: Document) -> list[Passage]:
        """Cut a long text as the earlier run did. If that splits a held-out passage, cut around that instead."""
        passages = list(passages_of([document], self._whole_max))
        others = (each.document for each in passages if each.key not in self._held)
        if len(passages) > 1 and any(self._held_texts & trained_texts(each).keys() for each in others):
            return list(
                passages_of(cut_around([document], self._cut_texts[:SEARCHED_TEXTS_MAX], 0), self._whole_max)
            )
        return passages

    def _part_of(self, passage: Passage) -> tuple[Kind, Document] | None:
        """Copies of held-out text are left out. The rest is new, unless the earlier run had most of it."""
        if passage.key in self._held:
            return "held out", passage.document
        if (rest := without(passage.document, self._held_texts)) is None:
            return None
        if passage.key in self._keys:
            return "earlier", rest
        texts = trained_texts(rest)
        known = sum(size for key, size in texts.items() if key in self._texts)
        return "earlier" if 2 * known > sum(texts.values()) else "new", rest
