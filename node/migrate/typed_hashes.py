"""Converts the hashes by which version 0.7.0 kept copies of held-out text from being trained.

They were of the text as it was typed. Parts that have been trained, such as stock phrases, had none, and get none.
"""

from collections.abc import Iterator, Set

import numpy as np
from msgspec.structs import replace

from gossamer.training.data.documents import Document, Text
from gossamer.training.data.folding import folded, origins
from gossamer.training.data.held_out_pin import HeldOutPin
from gossamer.training.data.splits.overlap import (
    SPACES,
    answers,
    excerpts,
    hash_of,
    trained_texts,
    typed_texts,
)


def with_folded_hashes(pin: HeldOutPin, typed: Set[int]) -> HeldOutPin:
    hashes = (key for passage in pin.passages() for key in _folded_hashes(passage.document, typed))
    return replace(pin, withheld=frozenset(hashes))


def _folded_hashes(document: Document, typed: Set[int]) -> Iterator[int]:
    keys = typed_texts(document).keys()
    if keys <= typed:
        yield from trained_texts(document)
    elif not isinstance(document, Text):
        for (old, _), (new, _) in zip(answers(document, len), answers(document), strict=True):
            if hash_of(old.encode()) in typed:
                yield hash_of(folded(new))
    elif not keys.isdisjoint(typed):
        yield from _outside_trained(document.text, typed)


def _outside_trained(text: str, typed: Set[int]) -> Iterator[int]:
    """Yield the hashes of today's excerpts, except those that touch an excerpt which was not withheld."""
    data = text.encode()
    places = np.flatnonzero(~np.isin(np.frombuffer(data, np.uint8), list(SPACES + b"\n")))
    is_trained = np.zeros(len(data), np.bool_)
    for key, (start, end) in zip(*excerpts(data.translate(None, SPACES)), strict=True):
        if key not in typed:
            is_trained[places[start] : places[end - 1] + 1] = True
    is_trained = is_trained[origins(text)]
    for key, (start, end) in zip(*excerpts(folded(text)), strict=True):
        if not is_trained[start:end].any():
            yield key
