"""Divides files into shards by their sizes alone, so that all members agree without reading them. No I/O.

An *extent* is the part of a file that is downloaded or unpacked at once. Extents are dealt into *windows*. The extents
of a window are cut into *pieces* of a few kilobytes, which are dealt into its shards. A shard is thus an evenly spaced
sample of its window, and a window one of the data, however the files are sorted. Files that are read in place need
only one window.

Every member needs the first shards, for the held-out records and the sizes, and so does a plan. In a download, these
*sample shards* therefore come from only a few extents of the first window.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from gossamer.training.data.shards.sources import TEXT, SourceFile
from gossamer.training.data.sharing import GOLDEN_RATIO, STRIPES_MAX, Integers

SHARD_BYTES = 1 << 20
RECORD_PIECE_BYTES, TEXT_PIECE_BYTES = 2 << 10, 32 << 10
WINDOW_BYTES, WINDOW_BYTES_MAX = 256 << 20, 1 << 30
WELL_MIXED_EXTENTS = 16
"""A window grows up to ``WINDOW_BYTES_MAX`` in order to have this many extents."""
WINDOW_EXTENTS, WINDOW_EXTENTS_MIN = 64, 2
REMOTE_WINDOWS_MIN = 32
"""Members divide a download by windows, so there must be many more of those than members."""
ARRAY_EXTENT_PIECES_MIN = 64
SAMPLE_SHARDS = 4
SMALL_DOWNLOAD_SHARDS = 64
"""Data of this size has one window. The extents of the sample shards have about this size too."""
SAMPLE_EXTENTS_MIN = 4
"""The sample shards mix this many extents, unless those exceed ``WINDOW_BYTES``."""
BLOCK_WINDOWS, BLOCK_STRIPES_MAX = 6, STRIPES_MAX // 4
"""A block of stripes spans about this many windows. Only the windows at its ends may be downloaded twice."""


class Extent(NamedTuple):
    """Part ``number`` of ``parts`` equal parts of a file."""

    file: SourceFile
    number: int
    parts: int

    def range_in(self, units: int) -> tuple[int, int]:
        """Return its share of a file that has this many bytes or row groups."""
        return self.number * units // self.parts, (self.number + 1) * units // self.parts

    @property
    def pieces(self) -> int:
        size = TEXT_PIECE_BYTES if self.file.is_plain_text else RECORD_PIECE_BYTES
        start, end = self.range_in(self.file.size)
        return -(-(end - start) // size)

    @property
    def used_bytes(self) -> range:
        start, end = self.range_in(self.file.size)
        low, high = (min(max(edge, start), end) - start for edge in self.file.used)
        return range(low, high)

    @property
    def used_pieces(self) -> range:
        (start, end), used = self.range_in(self.file.size), self.used_bytes
        return range(used.start * self.pieces // (end - start), used.stop * self.pieces // (end - start))

    def piece_in(self, piece: int, units: int) -> tuple[int, int]:
        """Return a piece's range, given the bytes or rows that the extent turned out to have."""
        if self.file.is_read_in_place and self.file.format == TEXT:  # Appending must not move these cuts.
            return piece * TEXT_PIECE_BYTES, min(units, (piece + 1) * TEXT_PIECE_BYTES)
        return piece * units // self.pieces, (piece + 1) * units // self.pieces


class ShardLayout:
    """``row_group_bytes`` is the typical size of a row group in the Parquet files."""

    def __init__(self, files: Sequence[SourceFile], row_group_bytes: int) -> None:
        self.size = sum(file.used[1] - file.used[0] for file in files)
        is_remote = any(file.local is None for file in files)
        window_bytes = min(WINDOW_BYTES, self.size // STRIPES_MAX) if is_remote else WINDOW_BYTES
        extent_bytes = max(TEXT_PIECE_BYTES, window_bytes // WINDOW_EXTENTS)
        self._files = files
        self._parts = [_parts(file, extent_bytes, row_group_bytes) for file in files]
        self._first_extents = np.cumsum([0, *self._parts])
        sizes = np.concatenate([np.zeros(0, np.int64), *map(_used_sizes, files, self._parts, strict=False)])
        is_in_place = np.repeat(
            np.array([file.is_read_in_place for file in files], np.bool_), np.diff(self._first_extents)
        )
        in_place, others = np.flatnonzero(sizes * is_in_place), np.flatnonzero(sizes * ~is_in_place)
        count = _window_count(len(others), int(sizes[others].sum()), is_remote)
        if is_remote and self.size <= SMALL_DOWNLOAD_SHARDS * SHARD_BYTES:
            count = 1
        windows = (
            [np.flatnonzero(sizes)] if count == 1 else [in_place, *(others[at::count] for at in range(count))]
        )
        self._windows = [window for window in windows if len(window)]
        shards = (max(1, round(sizes[window].sum() / SHARD_BYTES)) for window in self._windows)
        self._first_shards = np.cumsum([0, *shards])
        self._opened = lru_cache(2)(self._open)
        self._first_window = self._split_first_window() if is_remote and self.size else None
        self.block_stripes = _block_stripes(count) if is_remote else 1
        self.caveat = ""
        """What users should know if the shards are not well mixed."""
        if count > 1 and (mixed := len(others) // count) < WELL_MIXED_EXTENTS:
            self.caveat = (
                f"only {mixed} files or row groups are mixed at a time (if they are sorted by topic, use"
                " uncompressed .jsonl, or .parquet with small row groups)"
            )

    def __len__(self) -> int:
        return int(self._first_shards[-1])

    def extents(self) -> list[Extent]:
        """Return all extents in the order of the files."""
        pairs = zip(self._files, self._parts, strict=True)
        return [Extent(file, number, parts) for file, parts in pairs for number in range(parts)]

    def size_of(self, shard: int) -> float:
        """Return the bytes of the files that a shard stands for."""
        pieces = self.pieces(shard).items()
        return sum(
            len(extent.used_bytes) * len(numbers) / len(extent.used_pieces) for extent, numbers in pieces
        )

    def pieces(self, shard: int) -> dict[Extent, list[int]]:
        window = int(np.searchsorted(self._first_shards, shard, "right")) - 1
        first, end = self._first_shards[window : window + 2].tolist()
        shards, (extents, edges) = end - first, self._opened(window)
        if window or self._first_window is None:
            numbers = _dealt(shard - first, shards, int(edges[-1]))
        elif shard < SAMPLE_SHARDS:
            numbers = self._first_window[0][shard::SAMPLE_SHARDS]
        else:
            rest = self._first_window[1]
            numbers = rest[_dealt(shard - SAMPLE_SHARDS, shards - SAMPLE_SHARDS, len(rest))]
        pieces: dict[Extent, list[int]] = {}
        for number, index in zip(numbers, np.searchsorted(edges, numbers, "right") - 1, strict=True):
            extent = extents[index]
            pieces.setdefault(extent, []).append(extent.used_pieces[number - edges[index]])
        return pieces

    def _split_first_window(self) -> tuple[Integers, Integers] | None:
        """Return the pieces of the sample shards and the others, or None if a sample would save nothing."""
        shards, (extents, edges) = int(self._first_shards[1]), self._opened(0)
        affordable = WINDOW_BYTES * len(extents) // (shards * SHARD_BYTES)
        count = max(1, SMALL_DOWNLOAD_SHARDS * len(extents) // shards, min(SAMPLE_EXTENTS_MIN, affordable))
        if count >= len(extents):
            return None
        available = np.concatenate(
            [np.arange(edges[at], edges[at + 1]) for at in _evenly_spaced(count, len(extents))]
        )
        needed = SAMPLE_SHARDS * int(edges[-1]) // shards
        if needed > len(available):  # The chosen files happen to be tiny.
            return None
        sample = available[_evenly_spaced(needed, len(available))]
        return sample, np.delete(np.arange(edges[-1]), sample)

    def _open(self, window: int) -> tuple[list[Extent], Integers]:
        """Return a window's extents, and the number of pieces before each of them and in all."""
        files = np.searchsorted(self._first_extents, self._windows[window], "right") - 1
        numbers = (self._windows[window] - self._first_extents[files]).tolist()
        extents = [
            Extent(self._files[at], number, self._parts[at])
            for at, number in zip(files.tolist(), numbers, strict=True)
        ]
        return extents, np.cumsum([0, *(len(each.used_pieces) for each in extents)])


def _parts(file: SourceFile, extent_bytes: int, row_group_bytes: int) -> int:
    if file.access == "row groups":
        return max(1, round(file.size / max(extent_bytes, row_group_bytes)))
    if file.access == "array":
        extent_bytes = max(extent_bytes, ARRAY_EXTENT_PIECES_MIN * RECORD_PIECE_BYTES)
    return 1 if file.access == "whole" or file.is_read_in_place else max(1, file.size // extent_bytes)


def _used_sizes(file: SourceFile, parts: int) -> Integers:
    return np.diff(np.clip(np.arange(parts + 1) * file.size // parts, *file.used)).astype(np.int64)


def _window_count(extents: int, size: int, is_remote: bool) -> int:
    count = max(-(-size // WINDOW_BYTES_MAX), min(-(-size // WINDOW_BYTES), extents // WELL_MIXED_EXTENTS))
    if is_remote and extents >= WINDOW_EXTENTS_MIN * REMOTE_WINDOWS_MIN:
        count = max(count, REMOTE_WINDOWS_MIN, min(STRIPES_MAX, extents // WINDOW_EXTENTS))
    return max(1, min(count, extents // WINDOW_EXTENTS_MIN))


def _block_stripes(windows: int) -> int:
    return 1 if windows == 1 else min(BLOCK_STRIPES_MAX, math.ceil(BLOCK_WINDOWS * STRIPES_MAX / windows))


def _evenly_spaced(count: int, total: int) -> Integers:
    return (2 * np.arange(count) + 1) * total // (2 * count)


def _dealt(shard: int, shards: int, pieces: int) -> Integers:
    """Return the pieces of one of ``shards``. Consecutive shards do not hold neighboring ones."""
    return np.arange(shard * _stride(shards) % shards, pieces, shards)


def _stride(count: int) -> int:
    """Return a step that visits all of ``count`` places in a low-discrepancy order."""
    return next(step for step in range(round(count * GOLDEN_RATIO), count + 1) if math.gcd(step, count) == 1)
