"""Tokenizes documents in batches into the token cache, skipping held-out ones beyond the evaluation budget."""

from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.batches.corpus import standard_library
from gossamer.training.data.documents import (
    Completion,
    DataError,
    Document,
    Encoder,
    RefusedDocument,
    Text,
    TokenizedDocument,
)
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.record_tally import BROKEN_SHARE
from gossamer.training.data.read_report import ReadProgress, ReadReport, SkipReason
from gossamer.training.data.splits.held_out import HELD_OUT_SHARE, Passage, Split
from gossamer.training.data.splits.overlap import NO_OVERLAP
from gossamer.training.models.templates.chat_templates import UnlearnableDocument
from gossamer.training.tokens.cache import TokenStats, TokenWriter
from gossamer.training.tokens.long_records import (
    LongRecords,
    describe_cut_texts,
    fit_record,
    nothing_fits,
    remedy,
    with_repeated_start,
)

DOCUMENTS_AT_ONCE = 1024
BYTES_AT_ONCE = 2 << 20
"""Text tokenized at a time. Tokenizers need several times the size of their input in memory."""
BATCHES_AT_ONCE = 3


class Part(NamedTuple):
    key: int
    document: Document
    text: bytes
    held_out: bool
    source: int = 0
    """The index of the document that a held-out part came from."""


_Results = list[tuple[Part, TokenizedDocument | RefusedDocument]]


def write_tokens(
    user_data: UserData | None, report: ReadReport, encoder: Encoder, held_out_bytes: int, folder: Path
) -> None:
    """Tokenize ``user_data`` (if None, the standard library) into ``folder``. Raises DataError for too little text."""
    if user_data is None:
        train, held = standard_library()
        parts, count, size = _standard_parts(train, held), len(train) + len(held), sum(map(len, train))
        share, overlap = 1 / HELD_OUT_SHARE, NO_OVERLAP
    else:
        split = user_data.split(report)
        parts, count = _user_parts(user_data, split, held_out_bytes), len(split.keys)
        size, share, overlap = int(split.sizes[split.train].sum()), split.held_out_share, split.overlap
        if (
            split.validation_start < len(split.keys)
            and (split.held_out > split.evaluated(held_out_bytes)).any()
        ):
            report.note(
                f"only {held_out_bytes:,} bytes of the validation data are evaluated (data.held_out_bytes)"
            )
    context = user_data.location.context if user_data else None
    tolerant = TolerantEncoder(encoder, report, count // BROKEN_SHARE, context)
    writer = TokenWriter(folder, encoder.vocabulary)
    held_out: list[Part] = []
    keys = _write_train(parts, held_out, tolerant, writer, ReadProgress("making tokens", size))
    train_tokens = writer.tokens
    evaluated, text = truncate_held_out(sorted(held_out, key=lambda part: part.key), held_out_bytes)
    chats, completions = tolerant.chats, tolerant.completions
    sources = [part.source + 1 for part, document in tolerant.encode(evaluated) if writer.add(document)]
    held_count = len(sources)
    if context and not len(keys) and tolerant.long_records.left_out:
        raise nothing_fits(context, remedy(tolerant.long_records.longest))
    if not len(keys) or not (held_count or user_data):
        raise tolerant.refusal or DataError(
            f"there is too little text: {train_tokens:,} tokens to train on, {writer.tokens - train_tokens:,} held out",
            why="a token is predicted from the earlier tokens of its document",
            fix="add longer documents",
        )
    if not held_count:
        text = b""
        report.note("no usable data is held out, so no held-out loss is measured")
    if user_data:
        if tolerant.cut_texts and user_data.has_records:
            report.note(describe_cut_texts(tolerant.cut_texts))
        report.evaluated = sorted(set(sources))
    sizes = f"{train_tokens:,} tokens to learn from, {share:.{2 if 0 < share < 0.01 else 0}%} of the text held out"
    stats = TokenStats(
        vocabulary=encoder.vocabulary,
        train=len(keys),
        held_out_bytes=len(text),
        held_out_digest=blake3(text).hexdigest(),
        summary=report.summary(sizes) if user_data else f"the sources of Python's standard library: {sizes}",
        revision=encoder.revision,
        chats=chats,
        completions=completions,
        long_records=tolerant.long_records if context else None,
        overlap=overlap,
        repeats_start_tokens=tolerant.repeats_start_tokens,
    )
    writer.close(np.concatenate([np.argsort(keys, kind="stable"), len(keys) + np.arange(held_count)]), stats)


class TolerantEncoder:
    """Skips and counts the documents that cannot be trained on. Raises DataError if the template rejects too many."""

    def __init__(self, encoder: Encoder, report: ReadReport, refused_max: int, context: int | None) -> None:
        self._encoder = encoder
        self._report = report
        self._context = context
        self.repeats_start_tokens = False
        self.long_records = LongRecords()
        self._refused_max = refused_max
        self.refusal: RefusedDocument | None = None
        """The reason why the last skipped document was skipped."""
        self.chats = self.completions = self.cut_texts = 0

    def encode(self, parts: list[Part]) -> Iterator[tuple[Part, TokenizedDocument]]:
        """Yield the token sequences of each part. A conversation may have several."""
        return self._fitted(self._tokenized(parts))

    def encode_batches(self, batches: Iterable[list[Part]]) -> Iterator[tuple[Part, TokenizedDocument]]:
        """Like ``encode`` on each batch. One is rendered while another is tokenized and the next is read."""
        with ThreadPoolExecutor(BATCHES_AT_ONCE, "tokenizer") as workers:
            pending: deque[Future[_Results]] = deque()
            for parts in batches:
                pending.append(workers.submit(self._tokenized, parts))
                if len(pending) == BATCHES_AT_ONCE:
                    yield from self._fitted(pending.popleft().result())
            for future in pending:
                yield from self._fitted(future.result())

    def _tokenized(self, parts: list[Part]) -> _Results:
        return list(zip(parts, self._encoder.try_encode([part.document for part in parts]), strict=True))

    def _fitted(self, results: _Results) -> Iterator[tuple[Part, TokenizedDocument]]:
        for part, result in results:
            if isinstance(result, RefusedDocument):
                self._skip(result)
                continue
            if self._context and result.start_tokens:
                self.repeats_start_tokens = True
                result = with_repeated_start(result, self._context)
            fitted = fit_record(part.document, result, self._encoder, self._context)
            if not isinstance(part.document, Text):
                self.long_records.add(result, fitted)
            elif self._context:
                self.cut_texts += result.length > self._context
            if not fitted.sequences:
                self._report.skip(SkipReason.TOO_LONG)
                continue
            self._report.ignore(result.ignored)
            self.chats += result.is_chat
            self.completions += isinstance(part.document, Completion) and not result.is_chat
            yield from ((part, sequence) for sequence in fitted.sequences)

    def _skip(self, refusal: RefusedDocument) -> None:
        self.refusal = refusal
        if isinstance(refusal, UnlearnableDocument):
            self._report.skip(refusal.reason)
            return
        if not self._refused_max:
            raise refusal
        self._refused_max -= 1
        self._report.skip(SkipReason.REFUSED)


def _write_train(
    parts: Iterator[Part],
    held_out: list[Part],
    encoder: TolerantEncoder,
    writer: TokenWriter,
    progress: ReadProgress,
) -> NDArray[np.uint64]:
    """Write the training documents and return their keys. Append the others to ``held_out``."""
    keys = array("Q")
    while batch := next_batch(parts, held_out):
        keys.extend(part.key for part, document in encoder.encode(batch) if writer.add(document))
        progress.add(sum(len(part.text) for part in batch))
    return np.frombuffer(keys, np.uint64)


def next_batch(parts: Iterator[Part], held_out: list[Part]) -> list[Part]:
    batch, size = [], 0
    for part in parts:
        if part.held_out:
            held_out.append(part)
            continue
        batch.append(part)
        size += len(part.text)
        if size >= BYTES_AT_ONCE or len(batch) == DOCUMENTS_AT_ONCE:
            break
    return batch


def _standard_parts(train: list[bytes], held_out: list[bytes]) -> Iterator[Part]:
    for units, held in ((train, False), (held_out, True)):
        for key, unit in enumerate(units):
            yield Part(key, Text(unit.decode(errors="replace")), unit, held)


def _user_parts(user_data: UserData, split: Split, held_out_bytes: int) -> Iterator[Part]:
    """Yield the user's documents, rejoining consecutive training passages of the same document."""
    evaluated = split.evaluated(held_out_bytes)

    def group_key(numbered: tuple[int, Passage]) -> tuple[int, bool]:
        return numbered[1].source, bool(split.train[numbered[0]])

    for (_, is_train), group in groupby(split.passages(user_data.documents(ReadReport())), group_key):
        if not is_train:
            yield from (
                Part(passage.key, passage.document, passage.text, True, passage.source)
                for number, passage in group
                if evaluated[number]
            )
            continue
        passages = [passage for _, passage in group]
        document = passages[0].document
        if len(passages) > 1:
            texts = [passage.document for passage in passages if isinstance(passage.document, Text)]
            document = Text("".join(text.text for text in texts), ends=texts[-1].ends)
        yield Part(passages[0].key, document, b"".join(passage.text for passage in passages), False)


def truncate_held_out(parts: list[Part], bytes_max: int) -> tuple[list[Part], bytes]:
    """Return the first ``parts`` up to ``bytes_max`` of text, and that text. Only plain text is truncated to fit."""
    evaluated: list[Part] = []
    left = bytes_max
    for part in parts:
        if left <= 0:
            break
        if isinstance(part.document, Text) and len(part.text) > left:
            part = part._replace(document=Text(part.text[:left].decode(errors="ignore"), ends=False))
        evaluated.append(part)
        left -= len(part.text)
    return evaluated, b"".join(part.text for part in parts)[:bytes_max]
