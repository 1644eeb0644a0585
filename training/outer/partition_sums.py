"""Validates and averages the contributions to one partition of a merge, and applies the resulting update.

Everything is processed block by block, so memory use beyond the inputs and outputs does not grow with the
partition. Contributions are read twice: one at a time for validation, then together for averaging.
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
    """One member's contribution to a partition."""

    data: Data
    """The encoded weights or pseudo-gradient."""
    weight: int
    beginner: bool
    """True if the local weights are too little trained to be a reference for this member's."""


@dataclass(frozen=True, slots=True)
class Fault:
    number: int
    refused: Refused


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """The result of applying an update to the previous state."""

    state: NextState
    sound: bool
    """True if the new weights are finite and comparable in magnitude to the local ones."""


@dataclass(frozen=True, slots=True, eq=False)
class Sum:
    """The average of the inputs, in the same encoding."""

    data: Data
    codec: BlockCodec
    inputs: Sequence[tuple[Encoded, int]]
    """The inputs and their weights. They are much smaller than the compression error, which is recomputed from them."""


class Debt:
    """An owner's accumulated compression error for a partition of ``count`` values. It is added to the next sum."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._values: Tensor | None = None
        self._committed: deque[Sum] = deque()

    def add(self, result: Sum) -> None:
        """Record that ``result``, which included this residual, was committed. The work is deferred to ``values``."""
        self._committed.append(result)

    def values(self) -> Tensor | None:
        """Update the residual in place and return it, or None if there is none yet. Call from one thread only."""
        while self._committed:
            result = self._committed.popleft()
            if self._values is None:
                self._values = room_for(self._count).zero_()
            sent = Encoded(result.codec, result.data, self._count)
            for at in stretches(self._count):
                average = averaged([(item.part(at), weight) for item, weight in result.inputs]).values
                residual = self._values[at]
                without(residual.add_(average), sent.part(at), out=residual)
        return self._values


class Summing:
    """Validates the inputs of one partition and averages them in the given order.

    ``global_weights`` is the base of the pseudo-gradients, or None if the inputs are full weights.
    ``measure`` is the local weights, used as the reference. Input ``own`` is validated first, so that a
    broken node blames itself and not its peers. With ``compared``, inputs are also checked against each other
    for outliers.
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
        self._contributions: dict[int, Encoded] = {}
        self._norms = [0.0] * len(inputs)
        self.fault = self._validate(own)
        """The first rejected input, if any."""

    def _validate(self, own: int) -> Fault | None:
        for number in sorted(range(len(self._inputs)), key=lambda number: number != own):
            try:
                contribution = self._contributions[number] = Encoded(
                    self._codec, self._inputs[number].data, self._count
                )
                outcome = self._norm(contribution, beginner=self._inputs[number].beginner)
            except ValueError as error:
                outcome = refusal(error)
            if isinstance(outcome, Refused):
                return Fault(number, outcome)
            self._norms[number] = outcome
        if self._compared:
            outliers = out_of_proportion(self._norms, [each.weight for each in self._inputs])
            return next((Fault(*item) for item in outliers.items()), None)
        return None

    def _norm(self, contribution: Encoded, *, beginner: bool) -> float | Refused:
        """Return the input's norm, or reject it if the weights it implies are too large. Raises ValueError."""
        squares = None if self._anchor is None else contribution.squares()
        if squares is not None and self._passes_by_bound(squares, beginner=beginner):
            return math.sqrt(squares.sum().item())
        spans = self.measure.spans
        tally = Tally(spans)
        for at in stretches(self._count):
            if self._anchor is None:
                tally.add(plain(contribution.part(at)))
            else:
                tally.add(self._anchor[at], contribution.part(at))
        moments = tally.moments()
        weights_square = sum(
            (span.stop - span.start) * item.square for span, item in zip(spans, moments, strict=True)
        )
        square = weights_square if self._anchor is None else tally.square_less
        return self.measure.excess(moments, beginner=beginner) or math.sqrt(square)

    @cached_property
    def _global_moments(self) -> Sequence[Moments]:
        assert self._anchor is not None
        return Measured.of(self._anchor, self.measure.spans).moments

    def _passes_by_bound(self, squares: Tensor, *, beginner: bool) -> bool:
        """Return whether any pseudo-gradient with these per-block ``squares`` must pass the magnitude check."""
        bounds, blocks = [], squares.numpy()
        for span, moments in zip(self.measure.spans, self._global_moments, strict=True):
            square = blocks[span.start // BLOCK : -(-span.stop // BLOCK)].sum().item()
            bounds.append(moments.within(math.sqrt(square / (span.stop - span.start))))
        return self.measure.excess(bounds, beginner=beginner) is None

    def averages(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the weighted average block by block. ``fault`` is final only once the iterator is exhausted."""
        directions = Directions(self._norms if self._compared else [])
        for at in stretches(self._count):
            parts = [(contribution.part(at), weight) for contribution, weight in self._weighted()]
            average = averaged(parts, directions.factors)
            directions.add(average)
            yield at, average.values
        self.fault = next((Fault(*item) for item in directions.opposed().items()), None)

    def _weighted(self) -> list[tuple[Encoded, int]]:
        return [(self._contributions[number], each.weight) for number, each in enumerate(self._inputs)]

    def sum(self, residual: Tensor | None) -> Sum | Fault:
        """Encode the average. For pseudo-gradients, add the error-feedback ``residual`` first."""
        if self.fault is not None:
            return self.fault
        blocks = self.averages()
        if self._anchor is not None:
            # Add 0 even without a residual: it turns -0 into 0, and all owners must produce identical bytes.
            blocks = ((at, values.add_(0.0 if residual is None else residual[at])) for at, values in blocks)
        data = encoded(self._codec, blocks, self._count)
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
    """Apply an encoded update to ``before``, or return why its bytes are invalid.

    ``on_block(offset, data)`` receives the bytes of the new state block by block, while they are in the cache.
    """
    count, tally = len(before.anchor), Tally(measure.spans)
    try:
        state = NextState(updates, before, Encoded(updates.codec, update, count))
        for at, part in state.parts(tally):
            show(4 * at.start, memory_of(part.anchor))
            show(4 * (count + at.start), memory_of(part.momentum))
    except ValueError as error:
        return refusal(error)
    # Non-finite momentum makes the weights non-finite, and those fail the magnitude check.
    return Step(state, measure.excess(tally.moments(), beginner=beginner) is None)
