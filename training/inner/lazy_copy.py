"""Copies of vectors as they are at one moment, made while training goes on.

Between two changes of the weights lies most of a training step, which only reads them. So a copy is made beside it, and
whoever must not change them under it first copies what is left.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Iterable, Iterator

from torch import Tensor

STRETCH = 1 << 22
"""Values copied at a time: who comes to help waits no longer than for these."""


class Copying:
    """``pairs``: room, and what is to be copied there as it is now."""

    def __init__(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
        self._left = deque(_stretches(pairs))
        self._at_it = threading.Lock()

    def finish(self) -> None:
        """Return once all is copied. May be called by several threads."""
        while self._left:
            with self._at_it:
                if self._left:
                    room, values = self._left[0]
                    room.copy_(values)
                    self._left.popleft()  # Only now: what is not in the list any more may be changed.


class Copyings:
    """Those of one owner of vectors, for as long as anybody waits for them. Used by one thread at a time."""

    def __init__(self) -> None:
        self._begun: list[weakref.ref[Copying]] = []

    def begin(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> Copying:
        """One more, of which nothing is copied yet."""
        copying = Copying(pairs)
        self._begun = [*(begun for begun in self._begun if begun()), weakref.ref(copying)]
        return copying

    def finish(self) -> None:
        """Return once all are done."""
        while self._begun:
            if copying := self._begun.pop()():
                copying.finish()


def _stretches(pairs: Iterable[tuple[Tensor, Tensor]]) -> Iterator[tuple[Tensor, Tensor]]:
    for room, values in pairs:
        for start in range(0, len(values), STRETCH):
            yield room[start : start + STRETCH], values[start : start + STRETCH]
