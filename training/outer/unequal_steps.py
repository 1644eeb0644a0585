"""Merges pseudo-gradients that hold different numbers of steps, so that every step counts the same.

A pseudo-gradient is a sum over steps, so the plain mean has the right direction. But slow members shorten that mean,
which would cost a fast member more progress than they add. It is therefore stretched to the fastest members' length.
"""

import math
from collections.abc import Sequence

TOKEN_LEAD_AMONG_FRIENDS = 16
"""A friend's token count is believed up to this many medians, which covers a fast GPU among slow ones."""
TOKEN_LEAD_AMONG_STRANGERS = 4
"""The same limit when the mean is stretched among strangers, who may lie about their speed."""


def equal_weights(weights: Sequence[int]) -> list[int]:
    """Give all members that have trained the same weight. An idle one keeps its weight of 1."""
    largest = max(weights)
    return [largest if weight > 1 else weight for weight in weights]


def weighted_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    total = math.fsum(value * weight for value, weight in zip(values, weights, strict=True))
    return total / math.fsum(weights)


def stretch(norms: Sequence[float], shares: Sequence[float], tokens: Sequence[float]) -> float:
    """Return the norm of the inputs with the most ``tokens``, as a multiple of the mean norm.

    Unlike the largest norm, this ignores an input that is long without more steps behind it. It is at least 1, so a
    short input that claims many tokens cannot hold the others back.
    """
    mean = weighted_mean(norms, shares)
    leads = [share * count * count for share, count in zip(shares, tokens, strict=True)]
    return max(1.0, weighted_mean(norms, leads) / mean) if mean else 1.0
