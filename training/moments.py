"""Mean and variance of each tensor in a flat fp32 vector, by which weights are judged and mixed.

They are measured: their last digits depend on the processor, and nothing that members must hold alike follows from
them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import Values
from gossamer.training.layout import TensorSpan

CHUNK = 1 << 16
"""Elements that torch measures at a time: few enough for a processor's cache and for exact fp32 partial sums."""


class Moments(NamedTuple):
    """Population variance and mean of a tensor. Compares in this order, which is the order of summation."""

    variance: float
    mean: float

    @property
    def square(self) -> float:
        """Of a value, on average."""
        return self.variance + self.mean**2

    def within(self, distance: float) -> Moments:
        """Upper bounds for values whose differences from these have a root mean square of ``distance``."""
        variance = (math.sqrt(self.variance) + distance) ** 2
        square = (math.sqrt(self.square) + distance) ** 2
        return Moments(variance, math.sqrt(max(0.0, square - variance)))


class _Part(NamedTuple):
    """Of some values of a tensor."""

    size: float
    mean: float
    square_sum: float
    """Of their deviations from the mean."""


class Tally:
    """The moments of tensors, which lie as ``spans`` say, from values that come a stretch at a time, in their order."""

    def __init__(self, spans: Sequence[TensorSpan]) -> None:
        self._spans = [(span.start, span.stop) for span in spans]
        self.counter = kernels.Counter(self._spans) if kernels.available() else None
        """Where there is one, a kernel that makes values can count them before they have left the cache."""
        self._parts = [_Part(0, 0.0, 0.0)] * len(spans)
        self._counted = 0
        self.square_less = 0.0
        """The square of all that was left off."""

    def add(self, values: Tensor, less: Values | None = None) -> None:
        """Count the next ``values``, without ``less`` of each where there is any."""
        if self.counter is not None:
            self.square_less += self.counter.add(values, less)
            return
        if less is not None:
            off = kernels.plain(less)
            values = values - off
            self.square_less += torch.dot(off, off).item()
        for number, (start, stop) in enumerate(self._spans):
            first, last = max(start - self._counted, 0), min(stop - self._counted, len(values))
            for at in range(first, last, CHUNK):
                more = _part(values[at : min(at + CHUNK, last)])
                self._parts[number] = _joined(self._parts[number], more)
        self._counted += len(values)

    def moments(self) -> list[Moments]:
        """Of each tensor."""
        parts = self._parts if self.counter is None else self.counter.parts()
        return [Moments(max(square_sum / size, 0.0), mean) for size, mean, square_sum in parts]


def moments_of_each(values: Tensor, spans: Sequence[TensorSpan]) -> list[Moments]:
    """Those of all tensors in ``values``."""
    tally = Tally(spans)
    tally.add(values)
    return tally.moments()


def moments_of(values: Tensor) -> Moments:
    """Those of one tensor."""
    return moments_of_each(values, [TensorSpan("", 0, len(values), (len(values),), "weight")])[0]


def _part(values: Tensor) -> _Part:
    """The sum of squares serves as it is while the mean is small against it, as weights have it; otherwise the values
    are centred first, so that a variance far below the squared mean keeps its digits too."""
    part = _part_about(values, 0.0)
    return _part_about(values, part.mean) if part.size * part.mean**2 > part.square_sum else part


def _part_about(values: Tensor, about: float) -> _Part:
    apart = values - about
    off = apart.sum().item() / len(values)
    return _Part(len(values), about + off, torch.dot(apart, apart).item() - len(values) * off**2)


def _joined(one: _Part, other: _Part) -> _Part:
    """Both together, in fp64 (Chan, Golub, LeVeque 1979)."""
    apart, share = other.mean - one.mean, other.size / (one.size + other.size)
    square_sum = one.square_sum + other.square_sum + apart**2 * one.size * share
    return _Part(one.size + other.size, one.mean + apart * share, square_sum)
