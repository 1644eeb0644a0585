"""The tokenized data set of a Hugging Face model: documents packed into fixed-length sequences.

The held-out split is made on the text before tokenization, so models with different tokenizers are evaluated
on the same text.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from typing import Literal, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.corpus import DataLocation, UserData, random_integers, standard_library_files
from gossamer.training.data.documents import DataError, Encoder
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.text_files import DataFile
from gossamer.training.data.windows import IGNORE_INDEX
from gossamer.training.tokens.cache import TokenFiles, cached
from gossamer.training.tokens.cache_builder import write_tokens
from gossamer.training.tokens.packing import Integers, PackingPlan, concatenated_ranges, cut, pack

FORMAT = b"2"
"""Cache version. Bump it when the same data would yield different tokens."""


class PackedSequences(NamedTuple):
    """Sequences of concatenated documents, padded at the end. Every array has shape (rows, context)."""

    tokens: NDArray[np.int32]
    positions: NDArray[np.int32]
    """Position ids, restarting at 0 for each document and for the padding."""
    targets: NDArray[np.int64]
    """The next token, or ``IGNORE_INDEX`` in a prompt, at the end of a document and in padding."""


class PackedBatches:
    """Batches of packed sequences, reshuffled every epoch. Each is a pure function of ``seed`` and its number."""

    def __init__(
        self, files: TokenFiles, rows: PackingPlan, *, context: int, batch: int, seed: bytes
    ) -> None:
        self._files = files
        self._rows = rows
        self._context = context
        self._batch = batch
        self._key = blake3(seed).digest()
        self._orders: dict[int, Integers] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def at(self, number: int) -> PackedSequences:
        places = np.arange(number * self._batch, (number + 1) * self._batch)
        epochs, places = np.divmod(places, len(self))
        return self._packed(
            np.concatenate([self._order(e)[places[epochs == e]] for e in np.unique(epochs).tolist()])
        )

    def once(self) -> Iterator[PackedSequences]:
        """Yield every sequence once. The last batch may be smaller."""
        order = self._order(0)
        for start in range(0, len(order), self._batch):
            yield self._packed(order[start : start + self._batch])

    def _order(self, epoch: int) -> Integers:
        """Return an epoch's permutation. Only two are cached: a batch that spans more epochs uses those
        between in full.
        """
        if epoch not in self._orders:
            for cached_epoch in [
                cached_epoch
                for cached_epoch in self._orders
                if cached_epoch < epoch - 1 or cached_epoch > epoch
            ]:
                del self._orders[cached_epoch]
            self._orders[epoch] = np.argsort(random_integers(self._key, epoch, len(self)), kind="stable")
        return self._orders[epoch]

    def _packed(self, rows: Integers) -> PackedSequences:
        first, span_counts = self._rows.edges[rows], np.diff(self._rows.edges)[rows]
        chosen = concatenated_ranges(first, span_counts)
        lengths = self._rows.lengths[chosen]
        used = np.add.reduceat(lengths, np.cumsum(span_counts) - span_counts)
        places = np.repeat(np.arange(len(rows)), used), concatenated_ranges(np.zeros_like(used), used)
        source = concatenated_ranges(self._rows.starts[chosen], lengths)

        tokens = np.zeros((len(rows), self._context), np.int32)
        positions = (np.arange(self._context) - used[:, None]).astype(np.int32)
        targets = np.full((len(rows), self._context), IGNORE_INDEX, np.int64)
        tokens[places] = self._files.tokens[source]
        positions[places] = concatenated_ranges(np.zeros_like(lengths), lengths)
        targets[places] = np.where(
            self._files.loss_mask[source + 1], self._files.tokens[source + 1].astype(np.int64), IGNORE_INDEX
        )
        return PackedSequences(tokens, positions, targets)


class TokenData:
    """Tokenized documents, split into training and held-out data."""

    def __init__(self, files: TokenFiles) -> None:
        self._files = files
        self.summary = files.about.summary
        self.held_out_bytes = files.about.held_out_bytes
        self.held_out_digest = bytes.fromhex(files.about.held_out_digest)
        """Equal on two nodes if they evaluate on the same text."""

    @classmethod
    def prepare(
        cls,
        source: Literal["stdlib", "text", "jsonl"],
        place: DataLocation,
        encoder: Encoder,
        *,
        held_out_bytes: int,
    ) -> TokenData:
        """Tokenize the documents of ``source``, or reuse the cache if neither data nor tokenizer has changed.

        Evaluation uses at most about ``held_out_bytes`` of text. Raises DataError.
        """
        report = ReadReport()
        own = None if source == "stdlib" else UserData(source, place, report)
        files = own.files if own else standard_library_files()
        options = (FORMAT, encoder.digest, encoder.vocabulary, held_out_bytes)
        return cls(
            cached(
                place.cache,
                data=source.encode() + (os.fsencode(place.path.resolve()) if place.path else b""),
                state=_state_of(files),
                options=msgspec.msgpack.encode(options),
                make=partial(write_tokens, own, report, encoder, held_out_bytes),
            )
        )

    def batches(
        self, *, part: tuple[int, int] | None, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        """Return batches of the training documents, or for ``part = (k, n)`` of the k-th of n disjoint shares.

        Raises DataError if there are no prediction targets.
        """
        documents = slice(self._files.about.train)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        if part is not None:
            starts, lengths = _share(starts, lengths, *part)
        return self._batches(starts, lengths, context=context, batch=batch, seed=seed)

    def held_out(self, *, context: int, rows: int) -> Iterator[PackedSequences]:
        """Yield the held-out data, ``rows`` sequences at a time, shuffled so that any prefix is a fair sample."""
        documents = slice(self._files.about.train, None)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        return self._batches(starts, lengths, context=context, batch=rows, seed=b"held out").once()

    def _batches(
        self, starts: Integers, lengths: Integers, *, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        starts, lengths = cut(*self._truncate_prompts(starts, lengths, context), context)
        learned = self._files.loss_mask[starts + 1]
        for index in np.flatnonzero(~learned):
            learned[index] = self._files.loss_mask[
                starts[index] + 1 : starts[index] + lengths[index] + 1
            ].any()
        if not learned.any():
            raise DataError(
                "there are no tokens to train on",
                why="this node's share of the data is empty, or has prompts only",
                fix="add text, or use a larger part of it",
            )
        rows = pack(starts[learned], lengths[learned], context)
        return PackedBatches(self._files, rows, context=context, batch=batch, seed=seed)

    def _truncate_prompts(
        self, starts: Integers, lengths: Integers, context: int
    ) -> tuple[Integers, Integers]:
        """Truncate long prompts from the left, so that an answer shares a sequence with the end of its prompt.

        Applies to documents longer than ``context``. At least half a sequence of prompt is kept, or more if
        the rest of the document leaves space.
        """
        starts, lengths = starts.copy(), lengths.copy()
        for index in np.flatnonzero((lengths > context) & ~self._files.loss_mask[starts + 1]):
            prompt = int(self._files.loss_mask[starts[index] : starts[index] + lengths[index]].argmax())
            skipped = max(0, min(prompt - context // 2, int(lengths[index]) - context))
            starts[index] += skipped
            lengths[index] -= skipped
        return starts, lengths


def _share(starts: Integers, lengths: Integers, k: int, n: int) -> tuple[Integers, Integers]:
    """Return the k-th of n shares with about equal token counts. Only documents above a quarter share are cut."""
    starts, lengths = cut(starts, lengths, max(1, int(lengths.sum()) // (4 * n)))
    middles = np.cumsum(lengths) - lengths / 2
    inside = slice(*np.searchsorted(middles, [lengths.sum() * (k - 1) / n, lengths.sum() * k / n]))
    return starts[inside], lengths[inside]


def _state_of(files: list[DataFile]) -> bytes:
    state = blake3()
    for file in files:
        state.update(msgspec.msgpack.encode((os.fsencode(file.name), file.size, file.changed_ns)))
    return state.digest()
