"""The exact arithmetic of a global merge: the same inputs give the same bits on every processor.

Owns the weighted average and the hash of weights. It uses only fp64 multiplications, additions and one division per
element, each a separate operation in the order of the inputs: fused forms (``alpha=``, ``lerp``, ``addcmul``) and
reductions round differently from one processor to the next.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from blake3 import blake3
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import Values, plain

CHUNK = 1 << 15
"""Elements averaged at a time; two fp64 buffers of this many stay in a processor's cache."""

WEIGHT_SUM_MAX = 1 << 53
"""Integers up to here are exact in fp64."""


class Averaged(NamedTuple):
    """An average, and how far what went in agrees: measured, so that its last digits depend on the processor."""

    values: Tensor
    along: Sequence[float]
    """The product of each input with the sum of all, each times its factor; 0 where no factors were given."""
    square: float
    """Of that sum."""


def weighted_average(inputs: Sequence[tuple[Tensor, int]]) -> Tensor:
    """The average of ``averaged`` alone, of tensors that need not lie in one stretch of memory."""
    return averaged([(values.contiguous(), weight) for values, weight in inputs]).values


def averaged(inputs: Sequence[tuple[Values, int]], factors: Sequence[float] = ()) -> Averaged:
    """sum(weight * values) / sum(weight), rounded once to fp32, for flat fp32 CPU values of one length.

    The inputs are added in the order given, which the caller makes canonical. A weight is a positive count, here of
    tokens since the parent merge. Raises ValueError without inputs, for unequal shapes or for weights out of range.
    """
    weight_sum = sum(weight for _, weight in inputs)
    if not inputs or min(weight for _, weight in inputs) < 1 or weight_sum > WEIGHT_SUM_MAX:
        raise ValueError("an average needs inputs, each with a positive weight, of at most 2^53 in all")
    if len({kernels.count_of(values) for values, _ in inputs}) > 1:
        raise ValueError("the inputs of an average have different shapes")
    if kernels.available():
        return Averaged(*kernels.average(inputs, weight_sum, factors))
    parts = [(plain(values), weight) for values, weight in inputs]
    return Averaged(_average(parts, weight_sum), *_agreement([values for values, _ in parts], factors))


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
    """BLAKE3, 32 bytes, of the little-endian bytes of flat fp32 values, which may come in several parts."""
    hasher = blake3()
    for values in parts:
        hasher.update(values.contiguous().view(torch.uint8).numpy().data)
    return hasher.digest()
