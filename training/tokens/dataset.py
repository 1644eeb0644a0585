"""What a model with a tokenizer learns from: documents as tokens, in rows of a context's length.

Owns the batches, and when tokens have to be made anew. What is held out is decided by text, before any of it is cut
into tokens, so that all models of a text are measured on the same part of it.

Relies on: ``training.tokens.cache_builder`` and ``training.tokens.cache`` for the tokens,
``training.tokens.packing`` for which document lies in which row.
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

from gossamer.training.data.corpus import DataPlace, OwnData, drawn, standard_library_files
from gossamer.training.data.documents import DataError, Encoder
from gossamer.training.data.read_report import Account
from gossamer.training.data.text_files import Found
from gossamer.training.data.windows import NOT_LEARNED
from gossamer.training.tokens.cache import TokenFiles, cached
from gossamer.training.tokens.cache_builder import write_tokens
from gossamer.training.tokens.packing import Integers, Rows, cut, pack, stretches

FORMAT = b"2"
"""Changes when the same data give other tokens than before."""


class Packed(NamedTuple):
    """Rows of whole documents, one after another, padded at their ends."""

    tokens: NDArray[np.int32]
    """(rows, context)"""
    positions: NDArray[np.int32]
    """(rows, context): they count from 0 at the start of each document, and at that of the padding."""
    targets: NDArray[np.int64]
    """(rows, context): the next token, or NOT_LEARNED in a prompt, at the end of a document and in padding."""


class PackedBatches:
    """Batches of rows, each a pure function of (``seed``, batch number): all rows in one order, then in another."""

    def __init__(self, files: TokenFiles, rows: Rows, *, context: int, batch: int, seed: bytes) -> None:
        self._files = files
        self._rows = rows
        self._context = context
        self._batch = batch
        self._key = blake3(seed).digest()
        self._orders: dict[int, Integers] = {}

    def __len__(self) -> int:
        """Rows there are."""
        return len(self._rows)

    def at(self, number: int) -> Packed:
        """Batch ``number``."""
        places = np.arange(number * self._batch, (number + 1) * self._batch)
        epochs, places = np.divmod(places, len(self))
        return self._packed(
            np.concatenate([self._order(e)[places[epochs == e]] for e in np.unique(epochs).tolist()])
        )

    def once(self) -> Iterator[Packed]:
        """Every row once; the last batch may be smaller."""
        order = self._order(0)
        for start in range(0, len(order), self._batch):
            yield self._packed(order[start : start + self._batch])

    def _order(self, epoch: int) -> Integers:
        """Of all rows in an epoch. A batch reaches into two epochs at most, or has every row of those between."""
        if epoch not in self._orders:
            for known in [known for known in self._orders if known < epoch - 1 or known > epoch]:
                del self._orders[known]
            self._orders[epoch] = np.argsort(drawn(self._key, epoch, len(self)), kind="stable")
        return self._orders[epoch]

    def _packed(self, rows: Integers) -> Packed:
        first, pieces = self._rows.edges[rows], np.diff(self._rows.edges)[rows]
        chosen = stretches(first, pieces)
        lengths = self._rows.lengths[chosen]
        used = np.add.reduceat(lengths, np.cumsum(pieces) - pieces)
        places = np.repeat(np.arange(len(rows)), used), stretches(np.zeros_like(used), used)
        source = stretches(self._rows.starts[chosen], lengths)

        tokens = np.zeros((len(rows), self._context), np.int32)
        positions = (np.arange(self._context) - used[:, None]).astype(np.int32)
        targets = np.full((len(rows), self._context), NOT_LEARNED, np.int64)
        tokens[places] = self._files.tokens[source]
        positions[places] = stretches(np.zeros_like(lengths), lengths)
        targets[places] = np.where(
            self._files.learned[source + 1], self._files.tokens[source + 1].astype(np.int64), NOT_LEARNED
        )
        return Packed(tokens, positions, targets)


class TokenData:
    """Documents as tokens, in two disjoint parts."""

    def __init__(self, files: TokenFiles) -> None:
        self._files = files
        self.summary = files.about.summary
        self.held_out_bytes = files.about.held_out_bytes
        self.held_out_digest = bytes.fromhex(files.about.held_out_digest)
        """Tells whether two nodes evaluate on the same text."""

    @classmethod
    def prepare(
        cls,
        source: Literal["stdlib", "text", "jsonl"],
        place: DataPlace,
        encoder: Encoder,
        *,
        held_out_bytes: int,
    ) -> TokenData:
        """The documents of ``source`` as tokens of ``encoder``, of which at most about ``held_out_bytes`` are measured
        on. They are made when the data, or how tokens are made of them, have changed since the last time.

        Raises DataError."""
        account = Account()
        own = None if source == "stdlib" else OwnData(source, place, account)
        files = own.files if own else standard_library_files()
        options = (FORMAT, encoder.digest, encoder.vocabulary, held_out_bytes)
        return cls(
            cached(
                place.cache,
                data=source.encode() + (os.fsencode(place.path.resolve()) if place.path else b""),
                state=_state_of(files),
                options=msgspec.msgpack.encode(options),
                make=partial(write_tokens, own, account, encoder, held_out_bytes),
            )
        )

    def batches(
        self, *, part: tuple[int, int] | None, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        """Batches of the training documents, or of the k-th of n disjoint shares of them for ``part = (k, n)``.
        Raises DataError where there is nothing to learn."""
        documents = slice(self._files.about.train)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        if part is not None:
            starts, lengths = _share(starts, lengths, *part)
        return self._batches(starts, lengths, context=context, batch=batch, seed=seed)

    def held_out(self, *, context: int, rows: int) -> Iterator[Packed]:
        """All that is held out, ``rows`` rows at a time, so mixed that the first ones are a fair sample."""
        documents = slice(self._files.about.train, None)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        return self._batches(starts, lengths, context=context, batch=rows, seed=b"held out").once()

    def _batches(
        self, starts: Integers, lengths: Integers, *, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        starts, lengths = cut(*self._shorter_prompts(starts, lengths, context), context)
        learned = self._files.learned[starts + 1]
        for index in np.flatnonzero(~learned):
            learned[index] = self._files.learned[starts[index] + 1 : starts[index] + lengths[index] + 1].any()
        if not learned.any():
            raise DataError(
                "there is no token to learn",
                why="this node's share of the data is empty, or has prompts only",
                fix="add text, or take a larger part of it",
            )
        rows = pack(starts[learned], lengths[learned], context)
        return PackedBatches(self._files, rows, context=context, batch=batch, seed=seed)

    def _shorter_prompts(
        self, starts: Integers, lengths: Integers, context: int
    ) -> tuple[Integers, Integers]:
        """Documents longer than a row without what is furthest from the first answer, so that half a row in front of it
        is left, or more where the rest has room for that: an answer is learned from its question."""
        starts, lengths = starts.copy(), lengths.copy()
        for index in np.flatnonzero((lengths > context) & ~self._files.learned[starts + 1]):
            prompt = int(self._files.learned[starts[index] : starts[index] + lengths[index]].argmax())
            skipped = max(0, min(prompt - context // 2, int(lengths[index]) - context))
            starts[index] += skipped
            lengths[index] -= skipped
        return starts, lengths


def _share(starts: Integers, lengths: Integers, k: int, n: int) -> tuple[Integers, Integers]:
    """The k-th of n stretches with about as many tokens. Only documents longer than a quarter of one are cut for it."""
    starts, lengths = cut(starts, lengths, max(1, int(lengths.sum()) // (4 * n)))
    middles = np.cumsum(lengths) - lengths / 2
    inside = slice(*np.searchsorted(middles, [lengths.sum() * (k - 1) / n, lengths.sum() * k / n]))
    return starts[inside], lengths[inside]


def _state_of(files: list[Found]) -> bytes:
    state = blake3()
    for file in files:
        state.update(msgspec.msgpack.encode((os.fsencode(file.name), file.size, file.changed_ns)))
    return state.digest()
