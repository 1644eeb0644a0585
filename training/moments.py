"""Per-tensor mean and variance of a flat fp32 vector, used to validate and mix weights.

The last digits depend on the CPU, so nothing that must be bit-identical across members may be derived from them.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import Values
from gossamer.training.layout import TensorSpan

CHUNK = 1 << 16
"""Elements per torch reduction: small enough for the CPU cache and for accurate fp32 partial sums."""


class Moments(NamedTuple):
    """Population variance and mean of a tensor. Mixing sums models in the sort order of these tuples."""

    variance: float
    mean: float

    @property
    def mean_square(self) -> float:
        return self.variance + self.mean**2

    def within(self, distance: float) -> Moments:
        """Return upper bounds on the moments of any tensor within an RMS ``distance`` of this one."""
        variance = (math.sqrt(self.variance) + distance) ** 2
        square = (math.sqrt(self.mean_square) + distance) ** 2
        return Moments(variance, math.sqrt(max(0.0, square - variance)))


class _Part(NamedTuple):
    size: float
    mean: float
    square_sum: float
    """Sum of squared deviations from the mean."""


class MomentAccumulator:
    """Accumulates the moments of the tensors at ``spans`` from values that arrive in order, one block at a time."""

    def __init__(self, spans: Sequence[TensorSpan]) -> None:
        self._spans = [(span.start, span.stop) for span in spans]
        self.counter = kernels.MomentCounter(self._spans) if kernels.available() else None
        """If set, a kernel can accumulate its own output while that is still in the cache."""
        self._parts = [_Part(0, 0.0, 0.0)] * len(spans)
        self._counted = 0
        self.subtrahend_square = 0.0

    def add(self, values: Tensor, subtrahend: Values | None = None) -> None:
        if self.counter is not None:
            self.subtrahend_square += self.counter.add(values, subtrahend)
            return
        if subtrahend is not None:
            offset = kernels.as_tensor(subtrahend)
            values = values - offset
            self.subtrahend_square += torch.dot(offset, offset).item()
        for number, (start, stop) in enumerate(self._spans):
            first, last = max(start - self._counted, 0), min(stop - self._counted, len(values))
            for at in range(first, last, CHUNK):
                more = _part(values[at : min(at + CHUNK, last)])
                self._parts[number] = _combine(self._parts[number], more)
        self._counted += len(values)

    def moments(self) -> list[Moments]:
        parts = self._parts if self.counter is None else self.counter.parts()
        return [Moments(max(square_sum / size, 0.0), mean) for size, mean, square_sum in parts]


def moments_of_each(values: Tensor, spans: Sequence[TensorSpan]) -> list[Moments]:
    accumulator = MomentAccumulator(spans)
    accumulator.add(values)
    return accumulator.moments()


def moments_of(values: Tensor) -> Moments:
    return moments_of_each(values, [TensorSpan("", 0, len(values), (len(values),), "weight")])[0]


def _part(values: Tensor) -> _Part:
    # The raw sum of squares is accurate if the mean is small, as for weights. Otherwise centre, to avoid cancellation.
    part = _part_around(values, 0.0)
    return _part_around(values, part.mean) if part.size * part.mean**2 > part.square_sum else part


def _part_around(values: Tensor, centre: float) -> _Part:
    deviation = values - centre
    offset = deviation.sum().item() / len(values)
    return _Part(
        len(values), centre + offset, torch.dot(deviation, deviation).item() - len(values) * offset**2
    )


def _combine(left: _Part, right: _Part) -> _Part:
    """Combine two sets of statistics in fp64 (Chan, Golub and LeVeque, 1979)."""
    deviation, share = right.mean - left.mean, right.size / (left.size + right.size)
    square_sum = left.square_sum + right.square_sum + deviation**2 * left.size * share
    return _Part(left.size + right.size, left.mean + deviation * share, square_sum)
