"""Where a node's data lie, and the text that a model of bytes reads, in the order in which it does.

Owns the corpus, its batches, and the split of the standard library. That one is cut into units: a file, or for a file
above 128 KiB its pieces of 32 KiB. Units are ordered by their BLAKE3 hash and equal ones are kept once, so that the
same text gives the same corpus wherever it lies. A unit is held out when its hash is 0 modulo 10; a text without any
such unit gives up the unit of the lowest hash. People's own text is split by ``training.data.held_out``.

Relies on: ``training.data.text_files`` and ``training.data.structured_files`` for reading it.
"""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import DataError as DataError
from gossamer.training.data.documents import Document, plain
from gossamer.training.data.held_out import Split
from gossamer.training.data.read_report import Account, Progress, shown
from gossamer.training.data.structured_files import Records
from gossamer.training.data.text_files import Found, Texts, find_files

TEXT_BYTES_MAX = 1 << 30
WHOLE_FILE_BYTES_MAX = 128 << 10
PIECE_BYTES = 32 << 10

# Not part of every installation, or different on every machine.
_STDLIB_LEFT_OUT = {"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"}

Bytes = NDArray[np.uint8]

Symbols: TypeAlias = NDArray[np.integer[Any]]
"""A text as a model reads it: its bytes, or the numbers of a tokenizer's tokens."""


@dataclass(frozen=True, slots=True)
class DataPlace:
    """Where a node's own data lie."""

    path: Path | None
    cache: Path | None = None
    """A folder for tokens that were made before; None: a temporary one."""
    without: Path | None = None
    """The node's own home, of which nothing is read."""


@dataclass(frozen=True, slots=True, eq=False)
class Corpus:
    """A text in two disjoint parts. ``held_out_digest`` (BLAKE3) tells whether two nodes evaluate on the same bytes."""

    train: Bytes
    held_out: Bytes
    held_out_digest: bytes
    summary: str = ""
    """What is learned, what is held out and what was left out, in one line."""

    @classmethod
    def load(
        cls, source: Literal["stdlib", "text", "jsonl"], path: Path | None, *, without: Path | None = None
    ) -> Corpus:
        """The corpus of ``source``: ``stdlib``, or ``text`` read from the file or folder ``path``. Raises DataError."""
        if source == "stdlib":
            train, held_out = standard_library()
            return cls._split(
                b"".join(train), b"".join(held_out), "the sources of Python's standard library: {}"
            )
        account = Account()
        reader = OwnData(source, DataPlace(path, without=without), account)
        split = Split.of(_bounded(reader.documents(account), reader.root))
        end = b"" if source == "text" else b"\n"
        pieces = sorted(
            (piece.key, number, piece.text + end)
            for number, piece in split.pieces(reader.documents(Account()))
            if split.train[number] or split.held_out[number]
        )
        return cls._split(
            b"".join(text for _, number, text in pieces if split.train[number]),
            b"".join(text for _, number, text in pieces if split.held_out[number]),
            account.summary("{}"),
        )

    @classmethod
    def of(cls, texts: list[bytes]) -> Corpus:
        """The corpus made of ``texts``, one per file. Raises DataError when there is too little of it."""
        train, held_out = _units_of(texts)
        return cls._split(b"".join(train), b"".join(held_out), "{}")

    @classmethod
    def _split(cls, train: bytes, held_out: bytes, summary: str) -> Corpus:
        """``summary`` has a place for how much is learned."""
        learned = f"{len(train):,} bytes to learn from, {len(held_out):,} held out"
        return cls(
            train=np.frombuffer(train, np.uint8),
            held_out=np.frombuffer(held_out, np.uint8),
            held_out_digest=blake3(held_out).digest(),
            summary=summary.replace("{}", learned),
        )

    def evaluated_on(self, bytes_max: int) -> Corpus:
        """The same corpus with at most ``bytes_max`` of held-out text."""
        held_out = self.held_out[:bytes_max]
        return replace(self, held_out=held_out, held_out_digest=blake3(held_out.tobytes()).digest())

    def part(self, part: tuple[int, int] | None) -> Bytes:
        """The training text, or its k-th of n contiguous, disjoint parts for ``part = (k, n)``, 1 <= k <= n."""
        if part is None:
            return self.train
        k, n = part
        length = len(self.train)
        return self.train[(k - 1) * length // n : k * length // n]


class OwnData:
    """What a node's user wants learned: documents that can be read again and again. Raises DataError without any."""

    def __init__(self, source: Literal["text", "jsonl"], place: DataPlace, account: Account) -> None:
        if place.path is None:
            raise DataError(
                "this run learns from your own text, and no path to it is set",
                why=f"its spec says data.source = {source}; each node brings its own files",
                fix="set data_path in config.toml, or pass --data PATH",
            )
        self.root = place.path
        self.files = find_files(place.path, place.without, account)
        reader = Texts if source == "text" else Records
        self.documents: Callable[[Account], Iterator[Document]] = reader(place.path, self.files).documents


def standard_library() -> tuple[list[bytes], list[bytes]]:
    """The units of the standard library's sources that are learned from, and those held out."""
    return _units_of([file.path.read_bytes() for file in standard_library_files()])


def standard_library_files() -> list[Found]:
    """The sources of this Python's standard library, without its tests."""
    root = Path(sysconfig.get_path("stdlib"))
    found = ((file, file.stat()) for file in _stdlib_files(root))
    return [
        Found(file, file.name, status.st_size, status.st_mtime_ns) for file, status in found if status.st_size
    ]


def held_out_windows(held_out: Symbols, context: int, unit: str = "byte") -> Symbols:
    """A held-out text as windows that overlap by one symbol: (windows, context + 1). Raises DataError."""
    if len(held_out) <= context:
        raise DataError(
            f"the held-out text has {len(held_out):,} {unit}s, a window needs {context + 1:,}",
            why="it is what the model is measured on",
            fix="add more text",
        )
    return np.lib.stride_tricks.sliding_window_view(held_out, context + 1)[::context]


class TextBatches:
    """Batches of text windows at random places, each a pure function of (``seed``, batch number).

    Raises DataError for a text shorter than a window.
    """

    def __init__(self, text: Symbols, *, seed: bytes, batch: int, context: int, unit: str = "byte") -> None:
        if len(text) <= context:
            raise DataError(
                f"this node's text has {len(text):,} {unit}s, a training window needs {context + 1:,}",
                why="a batch is made of windows as long as the model's context",
                fix="add text, or take a larger part of it",
            )
        self._key = blake3(seed).digest()
        self._batch = batch
        self._windows = np.lib.stride_tricks.sliding_window_view(text, context + 1)

    def at(self, number: int) -> Symbols:
        """Batch ``number``: (batch, context + 1)."""
        batch: Symbols = self._windows[drawn(self._key, number, self._batch) % len(self._windows)]
        return batch


def drawn(key: bytes, number: int, count: int) -> NDArray[np.uint64]:
    """``count`` random 64-bit integers: a pure function of a 32-byte ``key`` and ``number``."""
    keyed = blake3(number.to_bytes(8, "little"), key=key)
    return np.frombuffer(keyed.digest(length=8 * count), "<u8")


def _units_of(texts: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """What is learned from and what is held out, both by ascending hash."""
    units = {blake3(unit).digest(): unit for text in texts for unit in _units(text)}
    if len(units) < 2:
        raise DataError(
            f"the text is too short: {sum(map(len, texts)):,} bytes",
            why="some of it is set aside to measure the model on",
            fix=f"add files, or one file of more than {WHOLE_FILE_BYTES_MAX:,} bytes",
        )
    ordered = sorted(units)
    held = {key for key in ordered if int.from_bytes(key, "little") % 10 == 0} or {ordered[0]}
    return [units[key] for key in ordered if key not in held], [units[key] for key in ordered if key in held]


def _units(text: bytes) -> Iterator[bytes]:
    if len(text) <= WHOLE_FILE_BYTES_MAX:
        yield text
    else:
        yield from (text[start : start + PIECE_BYTES] for start in range(0, len(text), PIECE_BYTES))


def _stdlib_files(root: Path) -> Iterator[Path]:
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(set(folders) - _STDLIB_LEFT_OUT)
        for name in sorted(files):
            if name.endswith(".py") and not name.startswith("_sysconfigdata"):
                yield Path(folder, name)


def _bounded(documents: Iterator[Document], root: Path) -> Iterator[Document]:
    """``documents``, as long as memory holds them."""
    progress, total = Progress("reading data"), 0
    for document in documents:
        total += (size := len(plain(document)))
        progress.add(size)
        if total > TEXT_BYTES_MAX:
            raise DataError(
                f"there is too much text in {shown(root)}",
                why=f"a model of bytes holds it in memory: at most {TEXT_BYTES_MAX:,} bytes",
                fix="name a folder with less in it",
            )
        yield document
