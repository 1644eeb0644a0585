"""The averaging weights under variance correction in runs that do not use ``unequal_steps``. It needs no torch."""

from collections.abc import Sequence

LEVELED_DIVISOR = 3
"""Weights of at least a third of the largest count in full. Lighter ones come from newcomers, or are stale."""


def leveled(weights: Sequence[int]) -> list[int]:
    """Return the averaging weights for pseudo-gradients with these token counts.

    A pseudo-gradient is a sum over steps, so it already grows with its tokens. Weighting it by them again would count
    each step of a half-speed member half, and waste part of that member's work.
    """
    largest = max(weights)
    return [largest if LEVELED_DIVISOR * weight >= largest else weight for weight in weights]
