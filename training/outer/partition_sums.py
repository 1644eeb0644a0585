"""One piece of a merge: what members told of it is judged and summed, and leads from one state to the next.

Functions of bytes and flat fp32 CPU tensors. They work a stretch at a time, so that beside what goes in and what
comes out hardly any memory is taken, however large the piece. What members told is read twice: each by itself, to be
judged, then side by side, to be added up.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.codecs.codec import BlockCodec, memory_of
from gossamer.training.codecs.streaming import Encoded, encoded, stretches
from gossamer.training.kernels import BLOCK, plain, without
from gossamer.training.moments import Moments, Tally
from gossamer.training.outer.averaging import averaged
from gossamer.training.outer.mixing import Measured, Refused, refusal
from gossamer.training.outer.outliers import Directions, out_of_proportion
from gossamer.training.outer.state import NextState, OuterState, Updates
from gossamer.training.pooled_tensors import room_for


@dataclass(frozen=True, slots=True, eq=False)
class Input:
    """What one member told."""

    data: Data
    """Its weights, or the way to them from the anchor."""
    weight: int
    beginner: bool
    """Whether our weights may be no measure for its own."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An input that must not be averaged."""

    number: int
    refused: Refused


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """Where an update leads to from the state before it."""

    state: NextState
    sound: bool
    """Whether it is finite, and in proportion to our weights."""


@dataclass(frozen=True, slots=True, eq=False)
class Sum:
    """What inputs come to, in the form that they have."""

    data: Data
    codec: BlockCodec
    inputs: Sequence[tuple[Encoded, int]]
    """With their weights: what the codec has left out follows from them, and they are far smaller than that."""


class Debt:
    """What the sums that one owner made of a piece of ``count`` values have left out, which goes into its next one."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._values: Tensor | None = None
        self._counted: deque[Sum] = deque()

    def add(self, made: Sum) -> None:
        """That sum, which was made with this debt, is the one that counts. Takes no time."""
        self._counted.append(made)

    def values(self) -> Tensor | None:
        """As of now, brought up to date in place; None where nothing was ever left out. For one thread alone."""
        while self._counted:
            made = self._counted.popleft()
            if self._values is None:
                self._values = room_for(self._count).zero_()
            told = Encoded(made.codec, made.data, self._count)
            for at in stretches(self._count):
                average = averaged([(one.part(at), weight) for one, weight in made.inputs]).values
                owed = self._values[at]
                without(owed.add_(average), told.part(at), out=owed)
        return self._values


class Summing:
    """The inputs of one sum, in its order, which were judged one by one.

    ``anchor``: what they tell the way from, None where they are weights. ``measure``: our weights. The input with the
    number ``own`` is judged first, lest a broken node take all others for broken. ``compared``: whether they are judged
    by each other, too.
    """

    def __init__(
        self,
        inputs: Sequence[Input],
        codec: BlockCodec,
        anchor: Tensor | None,
        measure: Measured,
        *,
        own: int,
        compared: bool,
    ) -> None:
        self._inputs = inputs
        self._codec = codec
        self._anchor = anchor
        self.measure = measure
        self._compared = compared
        self._count = len(measure.values)
        self._told: dict[int, Encoded] = {}
        self._norms = [0.0] * len(inputs)
        self.fault = self._judge(own)
        """The first that was found."""

    def _judge(self, own: int) -> Fault | None:
        for number in sorted(range(len(self._inputs)), key=lambda number: number != own):
            try:
                told = self._told[number] = Encoded(self._codec, self._inputs[number].data, self._count)
                found = self._norm(told, beginner=self._inputs[number].beginner)
            except ValueError as error:
                found = refusal(error)
            if isinstance(found, Refused):
                return Fault(number, found)
            self._norms[number] = found
        if self._compared:
            found_by_norm = out_of_proportion(self._norms, [each.weight for each in self._inputs])
            return next((Fault(*one) for one in found_by_norm.items()), None)
        return None

    def _norm(self, told: Encoded, *, beginner: bool) -> float | Refused:
        """That of what was told, or what is wrong with the weights that it leads to. Raises ValueError."""
        squares = None if self._anchor is None else told.squares()
        if squares is not None and self._must_fit(squares, beginner=beginner):
            return math.sqrt(squares.sum().item())
        spans = self.measure.spans
        tally = Tally(spans)
        for at in stretches(self._count):
            if self._anchor is None:
                tally.add(plain(told.part(at)))
            else:
                tally.add(self._anchor[at], told.part(at))
        moments = tally.moments()
        of_weights = sum(
            (span.stop - span.start) * one.square for span, one in zip(spans, moments, strict=True)
        )
        square = of_weights if self._anchor is None else tally.square_less
        return self.measure.excess(moments, beginner=beginner) or math.sqrt(square)

    @cached_property
    def _moments_of_anchor(self) -> Sequence[Moments]:
        assert self._anchor is not None
        return Measured.of(self._anchor, self.measure.spans).moments

    def _must_fit(self, squares: Tensor, *, beginner: bool) -> bool:
        """Whether weights are in proportion wherever a way from the anchor leads whose blocks have ``squares``."""
        most, blocks = [], squares.numpy()
        for span, moments in zip(self.measure.spans, self._moments_of_anchor, strict=True):
            square = blocks[span.start // BLOCK : -(-span.stop // BLOCK)].sum().item()
            most.append(moments.within(math.sqrt(square / (span.stop - span.start))))
        return self.measure.excess(most, beginner=beginner) is None

    def averages(self) -> Iterator[tuple[slice, Tensor]]:
        """Their weighted average, a stretch at a time. ``fault`` is known to the end only once all were taken."""
        directions = Directions(self._norms if self._compared else [])
        for at in stretches(self._count):
            parts = [(told.part(at), weight) for told, weight in self._weighted()]
            average = averaged(parts, directions.factors)
            directions.add(average)
            yield at, average.values
        self.fault = next((Fault(*one) for one in directions.opposed().items()), None)

    def _weighted(self) -> list[tuple[Encoded, int]]:
        return [(self._told[number], each.weight) for number, each in enumerate(self._inputs)]

    def sum(self, owed: Tensor | None) -> Sum | Fault:
        """The average; where it is one of ways, together with what was ``owed`` before."""
        if self.fault is not None:
            return self.fault
        due = self.averages()
        if self._anchor is not None:
            # Where nothing is owed 0 is added all the same, which makes 0 of -0: owners must come to the same bytes.
            due = ((at, values.add_(0.0 if owed is None else owed[at])) for at, values in due)
        data = encoded(self._codec, due, self._count)
        return self.fault or Sum(data, self._codec, self._weighted())


def followed(
    updates: Updates,
    before: OuterState,
    update: Data,
    measure: Measured,
    *,
    beginner: bool,
    show: Callable[[int, memoryview], None],
) -> Step | Refused:
    """Where an update leads to, or what is wrong with its bytes.

    ``show(start, data)`` is given the bytes of that state part by part, while they are in the cache.
    """
    count, tally = len(before.anchor), Tally(measure.spans)
    try:
        state = NextState(updates, before, Encoded(updates.codec, update, count))
        for at, part in state.parts(tally):
            show(4 * at.start, memory_of(part.anchor))
            show(4 * (count + at.start), memory_of(part.momentum))
    except ValueError as error:
        return refusal(error)
    # Momentum that is not finite leaves no anchor that is, and such an anchor is out of all proportion.
    return Step(state, measure.excess(tally.moments(), beginner=beginner) is None)
