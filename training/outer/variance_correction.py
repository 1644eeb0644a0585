"""Variance correction of an averaged pseudo-gradient (after Tian et al., arXiv 2404.04616).

The members' pseudo-gradients share a signal and differ in their noise. Averaging cancels noise, which makes the
average shorter than its inputs, so the swarm would move less far than one member alone. The correction rescales
each tensor of the average to the mean norm of the inputs. The factor is 1 if the inputs agree, and approaches
the square root of their number if they are independent.

A longer step overshoots in directions in which the members have already reached the minimum. A run can therefore
leave the average as it is and only measure its *dispersion*, which ``swarm_scaling`` turns into momentum.

Because the correction sets the length, the averaging weights only choose the direction.

Replicas of a sum must be bit-identical, so squares are exact in fp64 and are added strictly in order.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.codecs.streaming import EncodedValues, block_slices
from gossamer.training.kernels import Values, as_tensor
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.averaging import average_with_agreement
from gossamer.training.outer.leveling import leveled
from gossamer.training.outer.unequal_steps import weighted_mean

Correction = Literal["rescale", "momentum"]


@dataclass(frozen=True, slots=True)
class VarianceCorrection:
    """One factor for each tensor, or part of a tensor, in a partition."""

    spans: Sequence[TensorSpan]
    factors: Sequence[float]
    dispersion: int | None = None
    """In thousandths, if momentum is to make the correction instead of the factors."""

    @classmethod
    def of(
        cls,
        inputs: Sequence[tuple[EncodedValues, int]],
        spans: Sequence[TensorSpan],
        count: int,
        kind: Correction = "rescale",
    ) -> VarianceCorrection:
        """Compute the correction for the leveled average of ``inputs``, which have ``count`` values each."""
        weights = [weight for _, weight in inputs]
        inputs = [(values, weight) for (values, _), weight in zip(inputs, leveled(weights), strict=True)]
        return cls.from_norms(span_norms(inputs, spans, count), weights, spans, kind)

    @classmethod
    def from_norms(
        cls,
        norms: NDArray[np.float64],
        weights: Sequence[float],
        spans: Sequence[TensorSpan],
        kind: Correction,
    ) -> VarianceCorrection:
        """``norms`` has the form that ``span_norms`` returns."""
        if kind == "momentum":
            return cls(spans, [1.0] * len(spans), dispersion_of(norms, weights))
        return cls(spans, [correction_factor(row[:-1], weights, row[-1]) for row in norms.tolist()])

    def scaled(self, scale: float) -> VarianceCorrection:
        factors = np.array([scale * factor for factor in self.factors], np.float32).tolist()
        return VarianceCorrection(self.spans, factors, self.dispersion)

    def apply(self, at: slice, average: Tensor) -> Tensor:
        """Rescale the block ``at`` of the average in place, and return it."""
        for row, inside in _overlaps(self.spans, at):
            average[inside].mul_(self.factors[row])
        return average


def span_norms(
    inputs: Sequence[tuple[EncodedValues, int]], spans: Sequence[TensorSpan], count: int
) -> NDArray[np.float64]:
    """Return a row for each span: the norm of every input, then of their weighted average."""
    squares = np.zeros((len(spans), len(inputs) + 1))
    for at in block_slices(count):
        parts = [(values.part(at), weight) for values, weight in inputs]
        overlaps = dict(_overlaps(spans, at))
        squares[list(overlaps)] += ordered_squares(parts, list(overlaps.values()))
    return np.sqrt(squares)


def ordered_squares(inputs: Sequence[tuple[Values, int]], ranges: Sequence[slice]) -> NDArray[np.float64]:
    """Return a row for each of the ascending ``ranges``: the sum of squares of every input, then of their average."""
    if kernels.available():
        return kernels.ordered_squares(inputs, ranges).numpy()
    vectors = [*(as_tensor(values) for values, _ in inputs), average_with_agreement(inputs).values]
    # Unlike sum, cumsum fixes the order of the additions.
    sums = [
        np.square(vector.numpy()[at], dtype=np.float64).cumsum()[-1] for at in ranges for vector in vectors
    ]
    return np.reshape(sums, (len(ranges), len(vectors)))


def correction_factor(norms: Sequence[float], weights: Sequence[float], average_norm: float) -> float:
    """Return the factor as an fp32 value. It is capped, because opposing inputs can average to almost nothing."""
    if average_norm == 0.0:
        return 1.0
    mean_norm = weighted_mean(norms, weights)
    return float(np.float32(min(max(mean_norm / average_norm, 1.0), math.sqrt(len(norms)))))


def dispersion_of(norms: NDArray[np.float64], weights: Sequence[float]) -> int | None:
    """Return the inputs' root mean square norm over their average's, in thousandths, or None if nothing moved."""
    *squares, average_square = map(math.fsum, np.square(norms).T.tolist())
    if average_square == 0.0:
        return None
    weighted = math.fsum(square * weight for square, weight in zip(squares, weights, strict=True))
    ratio = weighted / math.fsum(weights) / average_square
    return round(1000 * math.sqrt(min(max(ratio, 1.0), len(squares))))


def _overlaps(spans: Sequence[TensorSpan], at: slice) -> Iterator[tuple[int, slice]]:
    """Yield the index of each span that overlaps the block ``at``, and the overlap relative to the block."""
    for row, span in enumerate(spans):
        start, stop = max(span.start, at.start), min(span.stop, at.stop)
        if start < stop:
            yield row, slice(start - at.start, stop - at.start)
