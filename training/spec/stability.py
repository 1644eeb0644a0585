"""Stability limits for the outer learning rate, used to validate run specs.

The limits come from the linear recursions of the optimizers in ``training.outer.optimizers``, without
gradient noise.
"""

from __future__ import annotations

import math


def nesterov_rate_max(momentum: float) -> float:
    """Return the largest stable Nesterov rate, to two decimals, assuming that all members head for the same point.

    Let x be the distance to that point, which the inner steps cover in full. An outer step is m <- momentum m
    + x, x <- x - rate (x + momentum m). Both eigenvalues lie inside the unit circle for rates below (2 + 2
    momentum) / (1 + 2 momentum).
    """
    return _below((2 + 2 * momentum) / (1 + 2 * momentum))


def pair_rate_max(momentum: float) -> float:
    """Return the largest rate at which ``pair_step`` makes randomly paired members converge, to two decimals.

    Pairing halves the variance of the members' distance from the overall mean. The second moments of distance
    and momentum shrink for rates below 2 (1 - momentum^2): 0.38 for a momentum of 0.9, and 1.5 for 0.5.
    ``training.outer.optimizers.pair_contraction`` gives the factor.
    """
    return _below(2 * (1 - momentum**2))


def _below(limit: float) -> float:
    # Round first, so that floating-point error cannot push a limit such as 1.5 just above itself.
    return max(0, math.ceil(round(100 * limit, 9)) - 1) / 100
