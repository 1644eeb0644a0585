"""The text corpus of byte-level models, and its random training windows.

The user's own text is split by ``training.data.splits.held_out``. The standard library is split here, into units:
whole files, or 32 KiB parts of files above 128 KiB. Units are deduplicated and sorted by BLAKE3 hash, so the
same text gives the same corpus regardless of paths. A unit is held out if its hash is 0 modulo 10. If none
is, the unit with the lowest hash is held out.
"""

import os
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import Conversation, document_bytes
from gossamer.training.data.documents import DataError as DataError
from gossamer.training.data.files.text_files import DataFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData, bounded
from gossamer.training.data.read_report import (
    ReadReport,
    printable_name,
)
from gossamer.training.data.splits.held_out import Passage
from gossamer.training.data.splits.overlap import NO_OVERLAP, Overlap

TEXT_BYTES_MAX = 1 << 30
WHOLE_FILE_BYTES_MAX = 128 << 10
UNIT_BYTES = 32 << 10
EPOCH_SHIFT = 7919
"""Bytes by which each epoch shifts its windows, modulo the context. A prime, so that all offsets occur."""

# These are missing from some installations or differ between machines.
_STDLIB_EXCLUDED = {"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"}

Bytes = NDArray[np.uint8]

type Symbols = NDArray[np.integer[Any]]
"""Text as model input: bytes or token ids."""


@dataclass(frozen=True, slots=True, eq=False)
class Corpus:
    """Disjoint training and held-out text. Nodes with equal ``held_out_digest`` (BLAKE3) evaluate on the same bytes."""

    train: Bytes
    held_out: Bytes
    held_out_digest: bytes
    summary: str = ""
    """A one-line report of what is trained on, held out and skipped."""
    overlap: Overlap = NO_OVERLAP

    @classmethod
    def load(cls, source: Literal["stdlib", "text", "jsonl"], path: DataLocation | Path | None) -> Corpus:
        """Load the standard library, or the user's data from the file or directory ``path``. Raises DataError."""
        if source == "stdlib":
            train, held_out = standard_library()
            return cls._split(
                b"".join(train), b"".join(held_out), "the sources of Python's standard library: {}"
            )
        report = ReadReport()
        location = path if isinstance(path, DataLocation) else DataLocation(path)
        data = UserData(source, location, report)
        split = data.split(
            report, lambda documents: bounded(documents, TEXT_BYTES_MAX, _too_large(data.root))
        )
        end = b"\n" if data.has_records else b""
        passages = sorted(
            (passage.key, number, _learned_bytes(passage, report) + end)
            for number, passage in split.passages(data.documents(ReadReport()))
            if split.train[number] or split.held_out[number]
        )
        corpus = cls._split(
            b"".join(text for _, number, text in passages if split.train[number]),
            b"".join(text for _, number, text in passages if split.held_out[number]),
            report.summary("{}"),
        )
        return replace(corpus, overlap=split.overlap)

    @classmethod
    def of(cls, texts: list[bytes]) -> Corpus:
        """Build a corpus from ``texts``, one per file. Raises DataError if there is too little text."""
        train, held_out = _split_units(texts)
        return cls._split(b"".join(train), b"".join(held_out), "{}")

    @classmethod
    def _split(cls, train: bytes, held_out: bytes, summary: str) -> Corpus:
        """Build a corpus from its two parts. The sizes replace ``{}`` in ``summary``."""
        sizes = f"{len(train):,} bytes to learn from, {len(held_out):,} held out"
        return cls(
            train=np.frombuffer(train, np.uint8),
            held_out=np.frombuffer(held_out, np.uint8),
            held_out_digest=blake3(held_out).digest(),
            summary=summary.replace("{}", sizes),
        )

    def limit_held_out(self, bytes_max: int) -> Corpus:
        held_out = self.held_out[:bytes_max]
        return replace(self, held_out=held_out, held_out_digest=blake3(held_out.tobytes()).digest())

    def part(self, part: tuple[int, int] | None) -> Bytes:
        """Return the training text, or for ``part = (k, n)`` the k-th of n contiguous parts, 1 <= k <= n."""
        if part is None:
            return self.train
        k, n = part
        length = len(self.train)
        return self.train[(k - 1) * length // n : k * length // n]


def standard_library() -> tuple[list[bytes], list[bytes]]:
    return _split_units([file.path.read_bytes() for file in standard_library_files()])


def standard_library_files() -> list[DataFile]:
    root = Path(sysconfig.get_path("stdlib"))
    statuses = ((file, file.stat()) for file in _stdlib_files(root))
    return [
        DataFile(file, file.name, status.st_size, status.st_mtime_ns)
        for file, status in statuses
        if status.st_size
    ]


def held_out_windows(held_out: Symbols, context: int) -> Symbols:
    """Cut held-out text into windows (count, context + 1) that overlap by one symbol. Raises DataError."""
    if not len(held_out):
        return held_out.reshape(0, context + 1)
    if len(held_out) <= context:
        raise DataError(
            f"the held-out text has {len(held_out):,} bytes, but a window needs {context + 1:,}",
            why="the model is evaluated on this text",
            fix="add more text",
        )
    return np.lib.stride_tricks.sliding_window_view(held_out, context + 1)[::context]


class TextBatches:
    """Batches (batch, context + 1) of random windows, fixed by ``seed`` and the batch number. Raises DataError."""

    def __init__(self, text: Symbols, *, seed: bytes, batch: int, context: int) -> None:
        if len(text) <= context:
            raise DataError(
                f"this node's text has {len(text):,} bytes, but a training window needs {context + 1:,}",
                why="a batch is made of windows as long as the model's context",
                fix="add text, or use a larger part of it",
            )
        self._key = blake3(seed).digest()
        self._batch = batch
        self._text = text
        self._context = context
        self._windows = np.lib.stride_tricks.sliding_window_view(text, context + 1)

    def __len__(self) -> int:
        """Return the number of windows in one epoch, whose targets do not overlap."""
        return (len(self._text) - 1) // self._context

    @property
    def tokens(self) -> int:
        return len(self._text)

    def digest(self) -> bytes:
        return blake3(np.ascontiguousarray(self._text).data).digest()

    def select(self, numbers: NDArray[np.int64]) -> Symbols:
        """Return the windows with these ``numbers``. Each epoch cuts the text at different offsets."""
        epochs, indices = np.divmod(numbers, len(self))
        shifts = epochs % self._context * EPOCH_SHIFT % self._context
        starts: NDArray[np.int64] = (indices * self._context + shifts) % len(self._windows)
        return self._windows[starts]

    def at(self, number: int) -> Symbols:
        return self._windows[random_integers(self._key, number, self._batch) % len(self._windows)]


def random_integers(key: bytes, number: int, count: int) -> NDArray[np.uint64]:
    """Return ``count`` pseudo-random 64-bit integers determined by the 32-byte ``key`` and ``number``."""
    keyed = blake3(number.to_bytes(8, "little"), key=key)
    return np.frombuffer(keyed.digest(length=8 * count), "<u8")


def _split_units(texts: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    units = {blake3(unit).digest(): unit for text in texts for unit in _units(text)}
    if len(units) < 2:
        raise DataError(
            f"the text is too short: {sum(map(len, texts)):,} bytes",
            why="some of it is held out for evaluation",
            fix=f"add files, or one file of more than {WHOLE_FILE_BYTES_MAX:,} bytes",
        )
    ordered = sorted(units)
    held = {key for key in ordered if int.from_bytes(key, "little") % 10 == 0} or {ordered[0]}
    return [units[key] for key in ordered if key not in held], [units[key] for key in ordered if key in held]


def _units(text: bytes) -> Iterator[bytes]:
    if len(text) <= WHOLE_FILE_BYTES_MAX:
        yield text
    else:
        yield from (text[start : start + UNIT_BYTES] for start in range(0, len(text), UNIT_BYTES))


def _stdlib_files(root: Path) -> Iterator[Path]:
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(set(folders) - _STDLIB_EXCLUDED)
        for name in sorted(files):
            if name.endswith(".py") and not name.startswith("_sysconfigdata"):
                yield Path(folder, name)


def _learned_bytes(passage: Passage, report: ReadReport) -> bytes:
    """Return a passage's text without the answers that must not be learned, since there is no loss mask."""
    document = passage.document
    if not isinstance(document, Conversation):
        return passage.text
    unused = {
        "messages.name": any(message.name for message in document.messages),
        "chat_template_kwargs": document.template_kwargs,
    }
    report.ignore(name for name, value in unused.items() if value)
    return document_bytes(replace(document, messages=tuple(item for item in document.messages if item.train)))


def _too_large(root: Path) -> DataError:
    return DataError(
        f"there is too much text in {printable_name(root)}",
        why=f"a byte-level model keeps it in memory, up to {TEXT_BYTES_MAX:,} bytes",
        fix="pass a folder with less text",
    )
