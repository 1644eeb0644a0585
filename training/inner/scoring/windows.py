"""Cuts sequences into windows that fit a model's context, and arranges the windows in batches.

Every token is scored once. A long sequence's last window reaches back as far as the context allows. Each window begins
with the tokenizer's start tokens, as in training, because models that have such tokens fail without them.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import TokenizedDocument
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.packing import rows_of

BATCH_TOKENS = 512
"""Windows up to this length share batches of this size. Attention over longer packed rows would be mostly masked."""


class Window(NamedTuple):
    tokens: NDArray[np.int32]
    targets: NDArray[np.int64]

    @property
    def scored(self) -> int:
        return int(np.count_nonzero(self.targets != IGNORE_INDEX))


def windows_of(sequence: TokenizedDocument, context: int) -> Iterator[Window]:
    """Yield the windows that have something to score."""
    tokens = sequence.tokens
    targets = np.where(sequence.loss_mask, tokens.astype(np.int64), IGNORE_INDEX)
    done, start = 1, 0
    while done < len(tokens):
        end = min(len(tokens), done + context - start)
        inputs = np.concatenate([tokens[:start], tokens[max(0, end - 1 - context + start) : end - 1]])
        window = Window(inputs, np.full(len(inputs), IGNORE_INDEX, np.int64))
        window.targets[done - end :] = targets[done:end]
        if window.scored:
            yield window
        done, start = end, min(sequence.start_tokens, context - 1)


def arranged(windows: Sequence[Window], context: int, *, packs: bool) -> list[list[list[int]]]:
    """Return the numbers of the windows in each row of each batch."""
    width = min(context, BATCH_TOKENS)
    lengths = np.array([len(each.tokens) for each in windows], np.int64)
    short = np.flatnonzero(lengths <= width)
    row_of = rows_of(lengths[short], width) if packs and len(short) else np.arange(len(short))
    rows: dict[int, list[int]] = {}
    for row, number in zip(row_of.tolist(), short.tolist(), strict=True):
        rows.setdefault(row, []).append(number)
    filled, count = list(rows.values()), BATCH_TOKENS // width
    alone = [[[number]] for number in np.flatnonzero(lengths > width).tolist()]
    return [*alone, *(filled[first : first + count] for first in range(0, len(filled), count))]


def padded(rows: Sequence[Sequence[Window]], context: int, multiple: int) -> PackedSequences:
    longest = max(sum(len(each.tokens) for each in row) for row in rows)
    shape = len(rows), min(context, longest + -longest % multiple)
    batch = PackedSequences(
        np.zeros(shape, np.int32), np.zeros(shape, np.int32), np.full(shape, IGNORE_INDEX)
    )
    for number, row in enumerate(rows):
        start = 0
        for tokens, targets in row:
            end = start + len(tokens)
            batch.tokens[number, start:end], batch.targets[number, start:end] = tokens, targets
            batch.positions[number, start:] = np.arange(shape[1] - start)
            start = end
    return batch
