"""The tokenized data set of a Hugging Face model: documents packed into fixed-length sequences.

The held-out split is made on the text before tokenization, so models with different tokenizers are evaluated
on the same text.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import random_integers, standard_library_files
from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.data.documents import DataError, Encoder, TokenizedDocument
from gossamer.training.data.files.fingerprints import fingerprints
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.tokens.cache import TokenArrays, cached, has_entry
from gossamer.training.tokens.cache_builder import write_tokens
from gossamer.training.tokens.long_records import LongRecords, remedy
from gossamer.training.tokens.packing import Integers, PackingPlan, concatenated_ranges, cut, grouped, pack

FORMAT = b"2"
"""The version of the cache's files. For changes to some documents' tokens, see ``tokenization.REVISION``."""

DIGEST_TOKENS = 1 << 20
"""About this many tokens enter the digest of a data set, so that a large one need not be read at every start."""


class PackedSequences(NamedTuple):
    """Sequences of concatenated documents, padded at the end. Every array has shape (rows, context)."""

    tokens: NDArray[np.int32]
    positions: NDArray[np.int32]
    """Position ids, restarting at 0 for each document and for the padding."""
    targets: NDArray[np.int64]
    """The next token, or ``IGNORE_INDEX`` in a prompt, at the end of a document and in padding."""


class TokenCounts(NamedTuple):
    """Sizes of the training data, except for ``held_out_tokens``. Counts of ``LongRecords`` include held-out ones."""

    tokens: int
    trained_tokens: int
    held_out_tokens: int
    longest: int
    truncated: int
    """Documents that lose the beginning of their prompt."""
    split: int
    """Documents that continue in another sequence."""
    incomplete: int
    left_out: int


class PackedBatches:
    """Batches of packed sequences, reshuffled every epoch. Each is a pure function of ``seed`` and its number."""

    def __init__(
        self, files: TokenArrays, rows: PackingPlan, *, context: int, batch: int, seed: bytes
    ) -> None:
        self._files = files
        self._rows = rows
        self._context = context
        self._batch = batch
        self._key = blake3(seed).digest()
        self._orders: dict[int, Integers] = {}

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def tokens(self) -> int:
        return int(self._rows.lengths.sum())

    def digest(self) -> bytes:
        """Hash the length of every span and the content of evenly spaced sequences.

        Documents are in the order of their hashes, so neither file names nor the order of records matter.
        """
        sample = self._packed(np.arange(0, len(self), 1 + len(self) * self._context // DIGEST_TOKENS))
        digest = blake3()
        for array in (self._rows.lengths, sample.tokens, sample.targets):
            digest.update(array.astype("<i8").tobytes())
        return digest.digest()

    def spans(self) -> tuple[Integers, Integers, Integers]:
        """Return each span's key, length and sequence. A key depends only on its document and its place there."""
        files, plan = self._files, self._rows
        order = np.argsort(files.starts)
        starts, copies, hashes = files.starts[order], Counter[bytes](), []
        tokens, loss_mask = np.asarray(files.tokens), np.asarray(files.loss_mask)
        for start, end in zip(starts.tolist(), (starts + files.lengths[order]).tolist(), strict=True):
            content = blake3(tokens[start:end].tobytes() + loss_mask[start:end].tobytes()).digest()
            copies[content] += 1
            hashes.append(blake3(b"%b%d" % (content, copies[content])).digest(8))
        documents = np.searchsorted(starts, plan.starts, "right") - 1
        keys = np.frombuffer(b"".join(hashes), "<i8")[documents] ^ (plan.starts - starts[documents])
        return keys ^ (plan.lengths << 32), plan.lengths, np.repeat(np.arange(len(plan)), np.diff(plan.edges))

    def regrouped(self, places: Integers) -> PackedBatches:
        """Return one sequence for each distinct place of the spans, in ascending order. Negative places are dropped."""
        kept = places >= 0
        row_of = np.unique(places[kept], return_inverse=True)[1]
        rows = grouped(self._rows.starts[kept], self._rows.lengths[kept], row_of)
        return PackedBatches(self._files, rows, context=self._context, batch=self._batch, seed=self._key)

    def between(self, start: float, end: float) -> PackedBatches:
        """Return the sequences that begin between two shares of the tokens, in a fixed random order."""
        plan = self._rows
        places = np.repeat(self._order(0), np.diff(plan.edges))
        sizes = np.bincount(places, plan.lengths)
        begins = (np.cumsum(sizes) - sizes)[places] / max(1, self.tokens)
        return self.regrouped(np.where((start <= begins) & (begins < end), places, -1))

    @classmethod
    def joined(cls, parts: Sequence[PackedBatches]) -> PackedBatches:
        files, plans = [part._files for part in parts], [part._rows for part in parts]
        offsets = np.cumsum([0, *(len(each.tokens) for each in files[:-1])])
        arrays = TokenArrays(
            files[0].stats,
            np.concatenate([each.tokens for each in files]),
            np.concatenate([each.loss_mask for each in files]),
            np.concatenate([each.starts + offset for each, offset in zip(files, offsets, strict=True)]),
            np.concatenate([each.lengths for each in files]),
        )
        rows = PackingPlan(
            np.concatenate([each.starts + offset for each, offset in zip(plans, offsets, strict=True)]),
            np.concatenate([each.lengths for each in plans]),
            np.cumsum(np.concatenate([[0], *(np.diff(each.edges) for each in plans)])),
        )
        return cls(arrays, rows, context=parts[0]._context, batch=1, seed=b"")

    def batched(self, batch: int, seed: bytes) -> PackedBatches:
        return PackedBatches(self._files, self._rows, context=self._context, batch=batch, seed=seed)

    def select(self, numbers: Integers) -> PackedSequences:
        """Return the sequences with these ``numbers``, which continue from one epoch to the next."""
        return self._packed(numbers % len(self))

    def at(self, number: int) -> PackedSequences:
        indices = np.arange(number * self._batch, (number + 1) * self._batch)
        epochs, indices = np.divmod(indices, len(self))
        return self._packed(
            np.concatenate([self._order(e)[indices[epochs == e]] for e in np.unique(epochs).tolist()])
        )

    def once(self) -> Iterator[PackedSequences]:
        """Yield every sequence once. The last batch may be smaller."""
        order = self._order(0)
        for start in range(0, len(order), self._batch):
            yield self._packed(order[start : start + self._batch])

    def _order(self, epoch: int) -> Integers:
        """Return an epoch's permutation. Caching two is enough: a batch uses any epochs between them in full."""
        if epoch not in self._orders:
            self._orders = {epoch - 1: self._orders[epoch - 1]} if epoch - 1 in self._orders else {}
            self._orders[epoch] = np.argsort(random_integers(self._key, epoch, len(self)), kind="stable")
        return self._orders[epoch]

    def _packed(self, rows: Integers) -> PackedSequences:
        first = self._rows.edges[rows]
        span_counts = self._rows.edges[rows + 1] - first
        chosen = concatenated_ranges(first, span_counts)
        lengths = self._rows.lengths[chosen]
        used = np.add.reduceat(lengths, np.cumsum(span_counts) - span_counts)
        indices = np.repeat(np.arange(len(rows)), used), concatenated_ranges(np.zeros_like(used), used)
        source = concatenated_ranges(self._rows.starts[chosen], lengths)

        tokens = np.zeros((len(rows), self._context), np.int32)
        positions = (np.arange(self._context) - used[:, None]).astype(np.int32)
        targets = np.full((len(rows), self._context), IGNORE_INDEX, np.int64)
        tokens[indices] = self._files.tokens[source]
        positions[indices] = concatenated_ranges(np.zeros_like(lengths), lengths)
        targets[indices] = np.where(
            self._files.loss_mask[source + 1], self._files.tokens[source + 1].astype(np.int64), IGNORE_INDEX
        )
        return PackedSequences(tokens, positions, targets)


class TokenData:
    def __init__(self, files: TokenArrays) -> None:
        self._files = files
        self.has_chats = files.stats.chats > 0
        self.has_plain_completions = files.stats.completions > 0
        self.summary = files.stats.summary
        self.overlap = files.stats.overlap
        self.held_out_bytes = files.stats.held_out_bytes
        self.held_out_digest = bytes.fromhex(files.stats.held_out_digest)

    @classmethod
    def prepare(
        cls,
        source: Literal["stdlib", "text", "jsonl"],
        location: DataLocation,
        encoder: Encoder,
        *,
        held_out_bytes: int,
        report: ReadReport | None = None,
    ) -> TokenData:
        """Tokenize the documents of ``source``, or reuse the cache if neither data nor tokenizer has changed.

        Evaluation uses at most about ``held_out_bytes`` of text. ``report`` is filled in unless the cache
        is reused. Raises DataError.
        """
        report = report or ReadReport()
        user_data = None if source == "stdlib" else UserData(source, location, report)
        files = user_data.files if user_data else standard_library_files()
        options = (
            FORMAT,
            encoder.digest,
            encoder.vocabulary,
            held_out_bytes,
            *(user_data.options if user_data else ()),
        )
        return cls(
            cached(
                location.cache,
                data=source.encode() + (os.fsencode(location.path.resolve()) if location.path else b""),
                state=_state(files, location),
                origin=location.path if location.may_shard else None,
                options=msgspec.msgpack.encode(options),
                make=partial(write_tokens, user_data, report, encoder, held_out_bytes),
                revision=encoder.revision,
            )
        )

    def batches(
        self, *, part: tuple[int, int] | None, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        """Return batches of the training documents, or of share k of n if ``part = (k, n)``. Raises DataError."""
        documents = slice(self._files.stats.train)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        if part is not None:
            records = self._files.stats.long_records
            starts, lengths = _share(
                starts,
                lengths,
                *part,
                whole=min(records.longest, context) if records else 0,
                multiple=context if self._files.stats.repeats_start_tokens else 1,
            )
        return self._batches(starts, lengths, context=context, batch=batch, seed=seed)

    def packed(self, context: int) -> PackedBatches:
        """Return the sequences of a shard, which may have none."""
        rows = self._pack(self._files.starts, self._files.lengths, context)
        return PackedBatches(self._files, rows, context=context, batch=1, seed=b"")

    def held_out(self, *, context: int, rows: int) -> Iterator[PackedSequences]:
        """Yield the held-out data, ``rows`` sequences at a time, shuffled so that any prefix is a fair sample."""
        documents = slice(self._files.stats.train, None)
        starts, lengths = self._files.starts[documents], self._files.lengths[documents]
        if not len(starts):
            return iter(())
        return self._batches(starts, lengths, context=context, batch=rows, seed=b"held out").once()

    def held_out_documents(self) -> Iterator[TokenizedDocument]:
        files, documents = self._files, slice(self._files.stats.train, None)
        for start, length in zip(files.starts[documents], files.lengths[documents], strict=True):
            span = slice(start, start + length)
            yield TokenizedDocument(np.array(files.tokens[span], np.int32), np.array(files.loss_mask[span]))

    def template_remarks(self, template: ChatTemplate) -> Iterator[str]:
        """Yield what users may not expect about the way in which their examples are formatted."""
        if self.has_chats and not template.is_own:
            yield 'the model has no chat template, so messages become "User: ..." and "Assistant: ..."'
        if self.has_plain_completions and template.is_own:
            yield "completions follow their prompts as plain text, because plain_completions is set"

    def length_warning(self, context: int) -> tuple[str, str] | None:
        """Return what happens to the records that exceed ``context``, and the remedy. None if all of them fit."""
        records = self._files.stats.long_records
        what = records and records.describe(context)
        return (what, remedy(records.longest)) if records and what else None

    def counts(self, context: int) -> TokenCounts:
        files, train = self._files, self._files.stats.train
        starts, lengths = files.starts[:train], files.lengths[:train]
        _, kept = self._truncate_prompts(starts, lengths, context)
        tokens = int(lengths.sum())  # The training documents come first in the files.
        records = files.stats.long_records or LongRecords()
        return TokenCounts(
            tokens=tokens,
            trained_tokens=int(np.count_nonzero(files.loss_mask[:tokens])),
            held_out_tokens=int(files.lengths[train:].sum()),
            longest=max(int(lengths.max(initial=0)), records.longest),
            truncated=int((kept < lengths).sum()),
            split=int((kept > context).sum()) + records.split,
            incomplete=records.incomplete,
            left_out=records.left_out,
        )

    def _pack(self, starts: Integers, lengths: Integers, context: int) -> PackingPlan:
        starts, lengths = cut(*self._truncate_prompts(starts, lengths, context), context)
        has_targets = self._files.loss_mask[starts + 1]
        for index in np.flatnonzero(~has_targets):
            first = starts[index] + 1
            has_targets[index] = self._files.loss_mask[first : first + lengths[index]].any()
        return pack(starts[has_targets], lengths[has_targets], context)

    def _batches(
        self, starts: Integers, lengths: Integers, *, context: int, batch: int, seed: bytes
    ) -> PackedBatches:
        if not len(rows := self._pack(starts, lengths, context)):
            raise DataError(
                "there are no tokens to train on",
                why="this node's share of the data is empty, or has prompts only",
                fix="add text, or use a larger part of it",
            )
        return PackedBatches(self._files, rows, context=context, batch=batch, seed=seed)

    def _truncate_prompts(
        self, starts: Integers, lengths: Integers, context: int
    ) -> tuple[Integers, Integers]:
        starts, lengths = starts.copy(), lengths.copy()
        for index in np.flatnonzero((lengths > context) & ~self._files.loss_mask[starts + 1]):
            skipped = truncated_tokens(
                self._files.loss_mask[starts[index] : starts[index] + lengths[index]], context
            )
            starts[index] += skipped
            lengths[index] -= skipped
        return starts, lengths


def truncated_tokens(loss_mask: NDArray[np.bool_], context: int) -> int:
    """Return how many tokens are dropped from the start of a document that is longer than ``context``.

    An answer thus shares a sequence with the end of its prompt. At least half a sequence of prompt is kept, or
    more if the rest of the document leaves space.
    """
    if len(loss_mask) <= context or loss_mask[1]:
        return 0
    prompt = 1 + int(loss_mask[1:].argmax())
    return max(0, min(prompt - context // 2, len(loss_mask) - context))


def _share(
    starts: Integers, lengths: Integers, k: int, n: int, *, whole: int, multiple: int
) -> tuple[Integers, Integers]:
    """Return the k-th of n shares with about equal token counts.

    A document is cut only if it exceeds both a quarter share and ``whole`` tokens, and only at a ``multiple``.
    """
    size = max(1, whole, int(lengths.sum()) // (4 * n))
    starts, lengths = cut(starts, lengths, size + -size % multiple)
    middles = np.cumsum(lengths) - lengths / 2
    inside = slice(*np.searchsorted(middles, [lengths.sum() * (k - 1) / n, lengths.sum() * k / n]))
    return starts[inside], lengths[inside]


def has_cached_tokens(source: Literal["text", "jsonl"], location: DataLocation) -> bool:
    """Return whether the files have been tokenized as they are now, with any options. Raises DataError."""
    files = UserData(source, location, ReadReport()).files
    return location.cache is not None and has_entry(location.cache, _state(files, location))


def _state(files: list[DataFile], location: DataLocation) -> bytes:
    return _content_of(files) if location.may_shard else _state_of(files)


def _content_of(files: list[DataFile]) -> bytes:
    """The names within the folder count, because they decide the formats and the splits."""
    return msgspec.msgpack.encode(([os.fsencode(file.name) for file in files], fingerprints(files)))


def _state_of(files: list[DataFile]) -> bytes:
    state = blake3()
    for file in files:
        state.update(msgspec.msgpack.encode((os.fsencode(file.name), file.size, file.changed_ns)))
    return state.digest()
