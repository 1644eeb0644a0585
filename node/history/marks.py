"""Each member's weight in the model after earlier merges, to which a rollback or ``--which best`` returns. No I/O."""

import bisect
import zlib
from collections.abc import Mapping

import msgspec

MARKS_PER_DOUBLING = 4
"""How many marks remain for each doubling of their age."""


class Mark(msgspec.Struct, frozen=True, array_like=True):
    height: int
    weights: dict[str, float]
    """By a short hash of the peer id, which keeps the history's file small."""


class Marks(msgspec.Struct):
    kept: list[Mark] = []

    def add(self, height: int, weights: Mapping[str, float]) -> None:
        """Add the newest mark. Any at this height or above are from an abandoned branch."""
        earlier = [mark for mark in self.kept if mark.height < height]
        new = Mark(height, {_key(peer): weight for peer, weight in weights.items()})
        self.kept = [*_thinned(earlier, height), new]

    def weight_at(self, height: int, peer: str) -> float:
        """Return the weight of ``peer`` after the merge at ``height``. Between two marks, it is interpolated."""
        marks, key = [Mark(0, {}), *self.kept], _key(peer)
        index = bisect.bisect_right(marks, height, key=lambda mark: mark.height)
        before = marks[index - 1]
        weight = before.weights.get(key, 0.0)
        if index == len(marks):
            return weight
        after = marks[index]
        progress = (height - before.height) / (after.height - before.height)
        return weight + progress * (after.weights.get(key, 0.0) - weight)


def _key(peer: str) -> str:
    return f"{zlib.crc32(peer.encode()):x}"


def _thinned(marks: list[Mark], newest: int) -> list[Mark]:
    """Keep the first mark in each interval of heights. The intervals grow with their age."""
    first: dict[tuple[int, int], Mark] = {}
    for mark in marks:
        doublings = ((newest - mark.height) // (2 * MARKS_PER_DOUBLING)).bit_length()
        first.setdefault((doublings, mark.height >> doublings), mark)
    return list(first.values())
