"""Packs documents into fixed-length sequences by best-fit decreasing. Works on spans and never reads tokens."""

from bisect import bisect_left, insort
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

Integers = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class PackingPlan:
    """Packed sequences. Sequence r consists of the spans ``edges[r]`` to ``edges[r + 1]``."""

    starts: Integers
    lengths: Integers
    edges: Integers

    def __len__(self) -> int:
        return len(self.edges) - 1


def concatenated_ranges(starts: Integers, lengths: Integers) -> Integers:
    """Return the concatenation of ``arange(start, start + length)`` over all spans."""
    before = np.cumsum(lengths) - lengths
    return np.repeat(starts - before, lengths) + np.arange(lengths.sum())


def cut(starts: Integers, lengths: Integers, context: int) -> tuple[Integers, Integers]:
    """Cut spans into spans of at most ``context`` tokens, and return their starts and lengths."""
    counts = -(-lengths // context)
    offsets = concatenated_ranges(np.zeros_like(counts), counts) * context
    return np.repeat(starts, counts) + offsets, np.minimum(np.repeat(lengths, counts) - offsets, context)


def pack(starts: Integers, lengths: Integers, context: int) -> PackingPlan:
    """Pack spans of 1 to ``context`` tokens into sequences of ``context`` tokens."""
    return grouped(starts, lengths, rows_of(lengths, context))


def grouped(starts: Integers, lengths: Integers, row_of: Integers) -> PackingPlan:
    """Put each span into the sequence that ``row_of`` names."""
    order = np.argsort(row_of, kind="stable")
    edges = np.concatenate([[0], np.cumsum(np.bincount(row_of))]).astype(np.int64)
    return PackingPlan(starts[order], lengths[order], edges)


def rows_of(lengths: Integers, context: int) -> Integers:
    """Return each span's sequence. Spans of equal length, and sequences with equal free space, are handled in bulk."""
    row_of = np.zeros(len(lengths), np.int64)
    order = np.argsort(-lengths, kind="stable")
    edges = np.flatnonzero(np.diff(lengths[order], prepend=0, append=0))
    free = _FreeSpace(context)
    for start, end in pairwise(edges):
        spans = order[start:end]
        length = int(lengths[spans[0]])
        while len(spans):
            capacity, rows = free.take(length, len(spans))
            per_row = capacity // length
            placed = min(len(spans), per_row * len(rows))
            row_of[spans[:placed]] = np.repeat(rows, per_row)[:placed]
            spans = spans[placed:]
            free.put(capacity - per_row * length, rows[:-1])
            free.put(capacity - (placed - per_row * (len(rows) - 1)) * length, rows[-1:])
    return row_of


class _FreeSpace:
    def __init__(self, context: int) -> None:
        self._context = context
        self._opened = 0
        self._capacities: list[int] = []
        self._rows: dict[int, Integers] = {}

    def take(self, length: int, count: int) -> tuple[int, Integers]:
        """Take enough sequences for ``count`` spans from the smallest capacity that fits ``length``. Return both."""
        index = bisect_left(self._capacities, length)
        if index == len(self._capacities):
            rows = np.arange(self._opened, self._opened - (-count // (self._context // length)))
            self._opened += len(rows)
            return self._context, rows
        capacity = self._capacities.pop(index)
        rows = self._rows.pop(capacity)
        needed = -(-count // (capacity // length))
        self.put(capacity, rows[needed:])
        return capacity, rows[:needed]

    def put(self, capacity: int, rows: Integers) -> None:
        if not capacity or not len(rows):
            return
        if capacity in self._rows:
            self._rows[capacity] = np.concatenate([self._rows[capacity], rows])
        else:
            self._rows[capacity] = rows
            insort(self._capacities, capacity)
