"""Tokenizes passages, by default the model-written sample of general English text, to measure what a model forgets.

A passage begins with the tokenizer's start tokens, as any text does. It has no end token, because the loss of that
token would only show how long the model expects a document to be.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import Text, TokenizedDocument
from gossamer.training.data.general_text import general_passages
from gossamer.training.tokens.dataset import PackedSequences
from gossamer.training.tokens.long_records import with_repeated_start
from gossamer.training.tokens.tokenization import ModelEncoder


class GeneralTokens:
    """Each passage has its own sequence, or several consecutive ones if it is longer than the context."""

    def __init__(self, encoder: ModelEncoder, context: int, texts: Sequence[str] | None = None) -> None:
        self.texts = general_passages() if texts is None else texts
        encoded = encoder.encode([Text(text, ends=False) for text in self.texts])
        passages = [with_repeated_start(each, context) for each in encoded]
        length = min(context, max((each.length for each in passages), default=0))
        parts = [_sequences_of(each, length) for each in passages if len(each.tokens) > 1]
        self.sequence_counts = [len(part.tokens) for part in parts]
        """The number of sequences of each passage."""
        self._parts = parts

    def batches(self, rows: int) -> Iterator[PackedSequences]:
        if not self._parts:
            return
        tokens, positions, targets = map(np.concatenate, zip(*self._parts, strict=True))
        for start in range(0, len(tokens), rows):
            part = slice(start, start + rows)
            yield PackedSequences(tokens[part], positions[part], targets[part])


def _sequences_of(passage: TokenizedDocument, length: int) -> PackedSequences:
    """Cut ``passage`` into sequences of ``length`` tokens, and pad the last one."""
    inputs = passage.tokens[:-1]
    next_tokens = np.where(passage.loss_mask, passage.tokens.astype(np.int64), IGNORE_INDEX)[1:]
    padding = (0, -len(inputs) % length)
    tokens = np.pad(inputs, padding).reshape(-1, length)
    targets = np.pad(next_tokens, padding, constant_values=IGNORE_INDEX).reshape(-1, length)
    positions = np.tile(np.arange(length, dtype=np.int32), (len(tokens), 1))
    return PackedSequences(tokens, positions, targets)
