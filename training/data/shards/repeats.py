"""Finds the texts that occur more than once in large data, in one pass and in bounded memory.

Shards are read in any order and by different members, so all must know beforehand which copy counts: the first in
the order of the files. A long text lies in several pieces, whose *fragments* are numbered in that order.
"""

import tempfile
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from gossamer.training.data.documents import Document, Text

ENTRIES_AT_ONCE = 1 << 18
PARTITIONS = 256
"""More entries than ``ENTRIES_AT_ONCE`` are divided among this many files by their hashes."""
_ENTRY = np.dtype([("key", "u8"), ("first", "u8"), ("end", "u8"), ("size", "u8")])

Fragment = tuple[int, Document, bool]
"""The number of its piece, its content, and whether the reader may have removed line breaks at its ends."""


class Repeats(msgspec.Struct, frozen=True):
    count: int = 0
    size: int = 0
    """Their bytes of text."""
    firsts: bytes = b""
    """The number of each piece's first fragment."""
    marks: bytes = b""
    """One bit for each fragment, which is set if it is part of a repeated text."""

    def has(self, piece: int, number: int) -> bool:
        """Return whether fragment ``number`` of a piece is to be left out."""
        if not self.count or piece >= len(firsts := memoryview(self.firsts).cast("Q")):
            return False
        byte, bit = divmod(firsts[piece] + number, 8)
        return byte < len(self.marks) and bool(self.marks[byte] >> bit & 1)


def find_repeats(extents: Iterable[Iterable[Fragment]], folder: Path) -> Repeats:
    """``folder`` takes 32 bytes for each text meanwhile. Raises OSError."""
    with tempfile.TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as scratch:
        census = _Census(Path(scratch))
        for fragments in extents:
            census.read(fragments)
        marks, count, size = np.zeros(census.fragments // 8 + 1, np.uint8), 0, 0
        for entries in census.partitions():
            repeated = np.delete(entries, np.unique(entries["key"], return_index=True)[1])
            count, size = count + len(repeated), size + int(repeated["size"].sum())
            lengths = (repeated["end"] - repeated["first"]).astype(np.int64)
            numbers = np.repeat(repeated["end"].astype(np.int64) - np.cumsum(lengths), lengths)
            numbers += np.arange(len(numbers))
            np.bitwise_or.at(marks, numbers // 8, (1 << numbers % 8).astype(np.uint8))
    return Repeats(count, size, census.firsts.tobytes(), marks.tobytes()) if count else Repeats()


class _Census:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._entries = array("Q")
        self.firsts = array("Q")
        self.fragments = 0

    def read(self, fragments: Iterable[Fragment]) -> None:
        digest, first, size = blake3(), self.fragments, 0
        for piece, document, is_cut in fragments:
            if piece >= len(self.firsts):
                self.firsts.extend([self.fragments] * (piece + 1 - len(self.firsts)))
            self.fragments += 1
            if isinstance(document, Text):
                data = document.text.encode()
                digest.update(data.replace(b"\n", b"") if is_cut else data)
                size += len(data)
                if not document.ends:
                    continue
                if size:
                    self._add(int.from_bytes(digest.digest(8)), first, size)
            digest.reset()
            first, size = self.fragments, 0

    def partitions(self) -> Iterator[NDArray[np.void]]:
        """Yield the entries in reading order, in groups that have no key in common."""
        if not any(self._folder.iterdir()):
            yield np.frombuffer(self._entries, _ENTRY)
            return
        self._spill()
        yield from (np.fromfile(path, _ENTRY) for path in self._folder.iterdir())

    def _add(self, key: int, first: int, size: int) -> None:
        self._entries.extend((key, first, self.fragments, size))
        if len(self._entries) >= 4 * ENTRIES_AT_ONCE:
            self._spill()

    def _spill(self) -> None:
        entries = np.frombuffer(self._entries, _ENTRY)
        partitions = (entries["key"] % PARTITIONS).astype(np.uint8)
        ordered = entries[np.argsort(partitions, kind="stable")]
        for number, part in enumerate(np.split(ordered, np.cumsum(np.bincount(partitions))[:-1])):
            with (self._folder / str(number)).open("ab") as file:
                file.write(part.tobytes())
        self._entries = array("Q")
