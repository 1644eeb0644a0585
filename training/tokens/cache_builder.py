"""The way from documents to tokens on disk.

Owns which documents become tokens, in what order and how many at once. Those that are held out beyond what is measured
on never do.

Relies on: ``training.data.held_out`` for the split, ``training.tokens.cache`` for the files.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.corpus import OwnData, standard_library
from gossamer.training.data.documents import (
    DataError,
    Document,
    Encoded,
    Encoder,
    RefusedDocument,
    Text,
    plain,
)
from gossamer.training.data.held_out import HELD_OUT_SHARE, Piece, Split
from gossamer.training.data.read_report import Account, LeftOut, Progress
from gossamer.training.data.structured_files import BROKEN_SHARE
from gossamer.training.tokens.cache import About, TokenWriter

DOCUMENTS_AT_ONCE = 1024
BYTES_AT_ONCE = 2 << 20
"""Text that becomes tokens at once: tokenizers hold all that they are given several times over."""


class _Part(NamedTuple):
    """A document to learn from, or one to measure on."""

    key: int
    """By which documents are ordered."""
    document: Document
    text: bytes
    held_out: bool


def write_tokens(
    own: OwnData | None, account: Account, encoder: Encoder, held_out_bytes: int, folder: Path
) -> None:
    """Write all documents into ``folder``: those that are learned from, then those that are measured on.

    They are those of ``own``, or of the standard library. Raises DataError where there is too little to learn.
    """
    if own is None:
        train, held = standard_library()
        parts, count, size = _standard_parts(train, held), len(train) + len(held), sum(map(len, train))
        share = 1 / HELD_OUT_SHARE
    else:
        split = Split.of(_watched(own.documents(account)))
        parts, count, size = _own_parts(own, split, held_out_bytes), len(split.keys), split.train_bytes
        share = split.held_out_share
    patient = _PatientEncoder(encoder, account, count)
    writer = TokenWriter(folder, encoder.vocabulary)
    held_out: list[_Part] = []
    keys = _write_train(parts, held_out, patient, writer, Progress("making tokens", size))
    learned = writer.tokens
    measured, text = _measured(sorted(held_out, key=lambda part: part.key), held_out_bytes)
    held_count = sum(writer.add(document) for _, document in patient.encode(measured))
    if not len(keys) or not held_count:
        raise DataError(
            f"there is too little text: {learned:,} tokens to learn from, {writer.tokens - learned:,} to measure on",
            why="a token is learned from those before it in its document",
            fix="add longer documents",
        )
    told = f"{learned:,} tokens to learn from, {share:.0%} of the text held out"
    about = About(
        vocabulary=encoder.vocabulary,
        train=len(keys),
        held_out_bytes=len(text),
        held_out_digest=blake3(text).hexdigest(),
        summary=account.summary(told) if own else f"the sources of Python's standard library: {told}",
    )
    writer.close(np.concatenate([np.argsort(keys, kind="stable"), len(keys) + np.arange(held_count)]), about)


class _PatientEncoder:
    """An encoder that leaves out the documents which a chat template refuses, as long as these are few."""

    def __init__(self, encoder: Encoder, account: Account, count: int) -> None:
        """``count``: documents there are, or more."""
        self._encoder = encoder
        self._account = account
        self._refused_max = count // BROKEN_SHARE

    def encode(self, parts: list[_Part]) -> list[tuple[_Part, Encoded]]:
        """Each document with its tokens. Raises DataError when too many are refused."""
        try:
            return list(zip(parts, self._encoder.encode([part.document for part in parts]), strict=True))
        except RefusedDocument:
            if len(parts) > 1:
                middle = len(parts) // 2
                return self.encode(parts[:middle]) + self.encode(parts[middle:])
            if not self._refused_max:
                raise
        self._refused_max -= 1
        self._account.leave_out(LeftOut.REFUSED)
        return []


def _write_train(
    parts: Iterator[_Part],
    held_out: list[_Part],
    encoder: _PatientEncoder,
    writer: TokenWriter,
    progress: Progress,
) -> NDArray[np.uint64]:
    """Write what is learned from, add the rest to ``held_out``, and return the keys of what was written."""
    keys = array("Q")
    while batch := _batch(parts, held_out):
        keys.extend(part.key for part, document in encoder.encode(batch) if writer.add(document))
        progress.add(sum(len(part.text) for part in batch))
    return np.frombuffer(keys, np.uint64)


def _batch(parts: Iterator[_Part], held_out: list[_Part]) -> list[_Part]:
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


def _standard_parts(train: list[bytes], held_out: list[bytes]) -> Iterator[_Part]:
    for units, held in ((train, False), (held_out, True)):
        for key, unit in enumerate(units):
            yield _Part(key, Text(unit.decode(errors="replace")), unit, held)


def _own_parts(own: OwnData, split: Split, held_out_bytes: int) -> Iterator[_Part]:
    """What was cut from one document and follows each other is one again, where it is learned from."""
    measured = split.measured(held_out_bytes)

    def fate(numbered: tuple[int, Piece]) -> tuple[int, bool]:
        return numbered[1].source, bool(split.train[numbered[0]])

    for (_, learned), group in groupby(split.pieces(own.documents(Account())), fate):
        if not learned:
            yield from (
                _Part(one.key, one.document, one.text, True) for number, one in group if measured[number]
            )
            continue
        pieces = [piece for _, piece in group]
        document = pieces[0].document
        if len(pieces) > 1:
            texts = [piece.document for piece in pieces if isinstance(piece.document, Text)]
            document = Text("".join(text.text for text in texts), ends=texts[-1].ends)
        yield _Part(pieces[0].key, document, b"".join(piece.text for piece in pieces), False)


def _measured(parts: list[_Part], bytes_max: int) -> tuple[list[_Part], bytes]:
    """The first ``parts`` up to ``bytes_max`` of text, and that text. Only text is cut for it."""
    measured: list[_Part] = []
    left = bytes_max
    for part in parts:
        if left <= 0:
            break
        if isinstance(part.document, Text) and len(part.text) > left:
            part = part._replace(document=Text(part.text[:left].decode(errors="ignore"), ends=False))
        measured.append(part)
        left -= len(part.text)
    return measured, b"".join(part.text for part in parts)[:bytes_max]


def _watched(documents: Iterable[Document]) -> Iterator[Document]:
    progress = Progress("reading data")
    for document in documents:
        progress.add(len(plain(document)))
        yield document
