"""Documents of any length as rows of one length.

Owns which piece of which document lies in which row. Rows end where documents end: each takes the longest piece that
still fits (best fit, decreasing), and only documents longer than a row are cut. A pure function of lengths, which
never sees a token.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

Integers = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Row r is made of the pieces ``edges[r]`` to ``edges[r + 1]``, each a stretch of tokens."""

    starts: Integers
    lengths: Integers
    edges: Integers

    def __len__(self) -> int:
        return len(self.edges) - 1


def stretches(starts: Integers, lengths: Integers) -> Integers:
    """The numbers from each start on, so many as its length."""
    before = np.cumsum(lengths) - lengths
    return np.repeat(starts - before, lengths) + np.arange(lengths.sum())


def cut(starts: Integers, lengths: Integers, context: int) -> tuple[Integers, Integers]:
    """Starts and lengths of the pieces, at most ``context`` long, that stretches of tokens are cut into."""
    counts = -(-lengths // context)
    offsets = stretches(np.zeros_like(counts), counts) * context
    return np.repeat(starts, counts) + offsets, np.minimum(np.repeat(lengths, counts) - offsets, context)


def pack(starts: Integers, lengths: Integers, context: int) -> Rows:
    """Pieces, each 1 to ``context`` long, in as few rows of ``context`` as best fit finds."""
    row_of = _rows_of(lengths, context)
    order = np.argsort(row_of, kind="stable")
    sizes = np.bincount(row_of)
    return Rows(starts[order], lengths[order], np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64))


def _rows_of(lengths: Integers, context: int) -> Integers:
    """The row of each piece. Pieces of one length are placed at once, as are rows with the same room left."""
    row_of = np.zeros(len(lengths), np.int64)
    order = np.argsort(-lengths, kind="stable")
    edges = np.flatnonzero(np.diff(lengths[order], prepend=0, append=0))
    rooms = _Rooms(context)
    for start, end in pairwise(edges):
        pieces = order[start:end]
        length = int(lengths[pieces[0]])
        while len(pieces):
            room, rows = rooms.take(length, len(pieces))
            each = room // length
            placed = min(len(pieces), each * len(rows))
            row_of[pieces[:placed]] = np.repeat(rows, each)[:placed]
            pieces = pieces[placed:]
            rooms.put(room - each * length, rows[:-1])
            rooms.put(room - (placed - each * (len(rows) - 1)) * length, rows[-1:])
    return row_of


class _Rooms:
    """Rows by the room that is left in them."""

    def __init__(self, context: int) -> None:
        self._context = context
        self._begun = 0
        self._rooms: list[int] = []
        self._rows: dict[int, Integers] = {}

    def take(self, length: int, count: int) -> tuple[int, Integers]:
        """The rows with the least room that fits ``length``, as many as ``count`` pieces need, and that room."""
        place = bisect_left(self._rooms, length)
        if place == len(self._rooms):
            rows = np.arange(self._begun, self._begun - (-count // (self._context // length)))
            self._begun += len(rows)
            return self._context, rows
        room = self._rooms.pop(place)
        rows = self._rows.pop(room)
        needed = -(-count // (room // length))
        self.put(room, rows[needed:])
        return room, rows[:needed]

    def put(self, room: int, rows: Integers) -> None:
        if not room or not len(rows):
            return
        if room in self._rows:
            self._rows[room] = np.concatenate([self._rows[room], rows])
        else:
            self._rows[room] = rows
            insort(self._rooms, room)
