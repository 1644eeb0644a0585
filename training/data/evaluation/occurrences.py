"""Finds which of many sentences occur in a text, in time that hardly depends on their number."""

from collections.abc import Collection, Iterable, Iterator

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.documents import Document, document_bytes
from gossamer.training.data.folding import on_one_line

ANCHOR_BYTES = 12
"""A sentence is found by its first bytes. Shorter ones are not searched for, because any text has some by chance."""
TABLE_BITS = 24
BLOCK_BYTES = 1 << 20
_MULTIPLIERS = np.uint64(0x9E3779B97F4A7C15), np.uint64(0xC2B2AE3D27D4EB4F)


def occurring(sentences: Collection[str], documents: Iterable[Document]) -> set[str]:
    """Return the ``sentences`` that ``documents`` contain, however they are typed and their lines are broken."""
    forms = {sentence: on_one_line(sentence) for sentence in sentences}
    wanted: dict[bytes, dict[int, set[bytes]]] = {}
    table = np.zeros(1 << TABLE_BITS, np.bool_)
    for text in forms.values():
        if len(text) >= ANCHOR_BYTES:
            wanted.setdefault(text[:ANCHOR_BYTES], {}).setdefault(len(text), set()).add(text)
            table[_slots(text[:ANCHOR_BYTES])] = True
    found = {
        text
        for block in _blocks(documents)
        for at in np.flatnonzero(table[_slots(block)]).tolist()
        for length, texts in wanted.get(block[at : at + ANCHOR_BYTES], {}).items()
        if (text := block[at : at + length]) in texts
    }
    return {sentence for sentence, text in forms.items() if text in found}


def _slots(text: bytes) -> NDArray[np.uint64]:
    """Hash the anchor that begins at each byte."""
    words: NDArray[np.uint64] = np.ndarray(len(text) - 7, np.uint64, text, strides=1)
    mixed = words[: 8 - ANCHOR_BYTES] * _MULTIPLIERS[0]
    mixed += words[ANCHOR_BYTES - 8 :] * _MULTIPLIERS[1]
    return mixed >> np.uint64(64 - TABLE_BITS)


def _blocks(documents: Iterable[Document]) -> Iterator[bytes]:
    block = bytearray(ANCHOR_BYTES)
    for document in documents:
        block += on_one_line(document_bytes(document).decode()) + b"\0"
        if len(block) >= BLOCK_BYTES:
            yield bytes(block)
            block = bytearray(ANCHOR_BYTES)
    yield bytes(block)
