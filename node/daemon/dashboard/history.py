"""In-memory history of losses and merges for the dashboard, downsampled as it grows to bound its size."""

from __future__ import annotations

from array import array

import msgspec

POINTS_MAX = 1 << 14
"""At this size, every second point is dropped and the sampling rate is halved."""
MERGES_MAX = 1 << 10


class Points(msgspec.Struct, frozen=True):
    """A part of a curve, as three lists of the same length."""

    at_s: list[float]
    """Seconds since the dashboard started."""
    step: list[int]
    loss: list[float]


class Curve:
    def __init__(self) -> None:
        self._at_s = array("d")
        self._step = array("q")
        self._loss = array("f")
        self._every_s = 0.0

    def add(self, at_s: float, step: int, loss: float) -> bool:
        """Add a point and return True, unless the step is unchanged or the sampling interval has not passed."""
        if self._at_s and (step == self._step[-1] or at_s - self._at_s[-1] < self._every_s):
            return False
        self._at_s.append(at_s)
        self._step.append(step)
        self._loss.append(loss)
        if len(self._at_s) == POINTS_MAX:
            self._every_s = 2 * (at_s - self._at_s[0]) / POINTS_MAX
            for part in (self._at_s, self._step, self._loss):
                del part[1::2]
        return True

    def points(self) -> Points:
        return Points(
            [round(at_s, 2) for at_s in self._at_s],
            self._step.tolist(),
            [round(loss, 4) for loss in self._loss],
        )


class MergeMark(msgspec.Struct, frozen=True):
    """A merge, and the time at which it was adopted here."""

    at_s: float
    height: int
    contributors: int


class MergeMarks:
    """The merges of one run, without duplicates if several nodes report them."""

    def __init__(self) -> None:
        self.marks: list[MergeMark] = []
        self._height = 0

    def add(self, merge: MergeMark) -> bool:
        """Add ``merge`` and return True, unless it is already known."""
        if merge.height <= self._height:
            return False
        self._height = merge.height
        self.marks.append(merge)
        if len(self.marks) == MERGES_MAX:
            del self.marks[1::2]
        return True
