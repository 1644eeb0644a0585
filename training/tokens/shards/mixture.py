"""Builds the shards of a mixture from those of its sources, in the planned shares of tokens.

The shards of a source form a line, which repeats. Each shard of the mixture takes the next stretch of every line, so
it can be prepared without those before it. One pass over the first line is an epoch.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from typing import NamedTuple

from gossamer.training.data.documents import DataError
from gossamer.training.tokens.dataset import PackedBatches

REPEATS_MAX = 1000
"""Limit on how often one shard of the mixture repeats a source."""


class Ingredient(NamedTuple):
    label: str
    share: float
    shards: int
    sampled: Sequence[int]
    """The tokens in its first shards, which may have lost more held-out text than the others."""
    typical: int
    """The estimated tokens in each of the others."""
    shard: Callable[[int], PackedBatches]

    @property
    def tokens(self) -> int:
        return sum(self.sampled) + self.typical * (self.shards - len(self.sampled))

    def place_of(self, epochs: Fraction) -> Fraction:
        """Return the point on its line, in shards, that is reached after this many passes over its tokens."""
        passes, left = divmod(epochs * self.tokens, self.tokens)
        for number, tokens in enumerate(self.sampled):
            if left < tokens:
                return passes * self.shards + number + left / tokens
            left -= tokens
        return passes * self.shards + len(self.sampled) + left / self.typical


class Mixture:
    """All shares must be positive. Raises DataError if a source is far too small for its share."""

    def __init__(self, sources: Sequence[Ingredient]) -> None:
        self._sources = sources
        tokens = sources[0].tokens / Fraction(sources[0].share)
        self.tokens = round(tokens)
        self.shards = math.ceil(tokens / max(Fraction(each.tokens, each.shards) for each in sources))
        self._epochs = [tokens * Fraction(each.share) / each.tokens for each in sources]
        for source, epochs in zip(sources, self._epochs, strict=True):
            if epochs > REPEATS_MAX * self.shards:
                raise DataError(
                    f"{source.label} is too small for {source.share:.0%} of the mixture",
                    why=f"it would be repeated {round(epochs):,} times in one epoch",
                    fix="give it a smaller weight with --mix, or add data to it",
                )

    def shard(self, number: int) -> PackedBatches:
        return PackedBatches.joined(list(self._parts(number)))

    def _parts(self, number: int) -> Iterator[PackedBatches]:
        for source, epochs in zip(self._sources, self._epochs, strict=True):
            start, end = (source.place_of(edge * epochs / self.shards) for edge in (number, number + 1))
            for at in range(math.floor(start), math.ceil(end)):
                yield source.shard(at % source.shards).between(float(start - at), float(end - at))
