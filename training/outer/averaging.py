"""Deterministic weighted averaging and weight hashing: equal inputs give identical bits on every CPU.

The average uses only separate fp64 multiplications and additions, in input order, and one division per
element. Fused operations (``alpha=``, ``lerp``, ``addcmul``) and reductions are avoided because their
rounding varies between CPUs.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from blake3 import blake3
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import Values, as_tensor

CHUNK = 1 << 15
"""Elements averaged at a time, so that two fp64 buffers fit in the CPU cache."""

WEIGHT_SUM_MAX = 1 << 53
"""The largest total weight that fp64 represents exactly."""


class AverageResult(NamedTuple):
    """An average, with statistics on how well its inputs agree. The statistics' last digits depend on the CPU."""

    values: Tensor
    dot_products: Sequence[float]
    """Each input's dot product with the factor-weighted sum of all inputs; zeros if no factors were given."""
    squared_norm: float
    """The squared norm of that sum."""


def weighted_average(inputs: Sequence[tuple[Tensor, int]]) -> Tensor:
    return average_with_agreement([(values.contiguous(), weight) for values, weight in inputs]).values


def average_with_agreement(
    inputs: Sequence[tuple[Values, int]], factors: Sequence[float] = ()
) -> AverageResult:
    """Compute sum(weight * values) / sum(weight) for flat CPU vectors, rounded once to fp32.

    Inputs are added in the given order, so the caller must make it canonical. Weights are positive integers:
    tokens since the parent merge. ``factors`` enables the agreement statistics. Raises ValueError for no
    inputs, unequal lengths or weights out of range.
    """
    weight_sum = sum(weight for _, weight in inputs)
    if not inputs or min(weight for _, weight in inputs) < 1 or weight_sum > WEIGHT_SUM_MAX:
        raise ValueError("an average needs inputs, each with a positive weight, of at most 2^53 in all")
    if len({kernels.count_of(values) for values, _ in inputs}) > 1:
        raise ValueError("the inputs of an average have different shapes")
    if kernels.available():
        return AverageResult(*kernels.average(inputs, weight_sum, factors))
    parts = [(as_tensor(values), weight) for values, weight in inputs]
    return AverageResult(_average(parts, weight_sum), *_agreement([values for values, _ in parts], factors))


def _average(inputs: Sequence[tuple[Tensor, int]], weight_sum: int) -> Tensor:
    average = torch.empty_like(inputs[0][0])
    total = torch.empty(CHUNK, dtype=torch.float64)
    term = torch.empty(CHUNK, dtype=torch.float64)
    for start in range(0, len(average), CHUNK):
        stop = min(start + CHUNK, len(average))
        total_C, term_C = total[: stop - start], term[: stop - start]
        total_C.zero_()
        for values, weight in inputs:
            term_C.copy_(values[start:stop])
            total_C.add_(term_C.mul_(float(weight)))
        average[start:stop].copy_(total_C.div_(float(weight_sum)))
    return average


def _agreement(parts: Sequence[Tensor], factors: Sequence[float]) -> tuple[Sequence[float], float]:
    if not factors:
        return [0.0] * len(parts), 0.0
    total = torch.zeros_like(parts[0])
    for values, factor in zip(parts, factors, strict=True):
        total.add_(values, alpha=factor)
    return [torch.dot(values, total).item() for values in parts], torch.dot(total, total).item()


def weights_hash(*parts: Tensor) -> bytes:
    """Return the 32-byte BLAKE3 hash of the concatenated little-endian bytes of flat fp32 ``parts``."""
    hasher = blake3()
    for values in parts:
        hasher.update(values.contiguous().view(torch.uint8).numpy().data)
    return hasher.digest()
