"""Outer optimizers: Nesterov (DiLoCo) and pairwise steps (NoLoCo, experimental).

These are pure functions of flat fp32 CPU tensors. They use unfused operations in a fixed order, so all
members compute identical bits from equal inputs.

With the pseudo-gradient Delta = parent - average, where parent is the previous global weights:

* ``nesterov``: m <- mu m + Delta; parent <- parent - eta (Delta + mu m) (Douillard et al., arXiv 2311.08105).
  With eta = 1 and mu = 0 this is federated averaging, bit for bit.
* ``pair_step``: there are no global weights. Members meet in small groups, and each one's own momentum pulls
  it towards the others (Kolehmainen et al., arXiv 2506.10911, equation 2).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


def nesterov(
    parent: Tensor, average: Tensor, momentum: Tensor, *, rate: float, momentum_factor: float
) -> tuple[Tensor, Tensor]:
    """Return the new global weights and momentum. ``rate`` is eta and ``momentum_factor`` is mu.

    The step is computed as average + (1 - eta) Delta - eta mu m, which gives exactly the average for eta = 1,
    mu = 0.
    """
    delta = parent - average
    momentum = (momentum * momentum_factor).add_(delta)
    return delta.mul_(1.0 - rate).sub_(momentum * (rate * momentum_factor)).add_(average), momentum


@dataclass(frozen=True, slots=True, eq=False)
class PairSide:
    """One member's weights before and after the inner steps since its last pair step."""

    start: Tensor
    end: Tensor


def pair_step(
    own: PairSide, group: Sequence[PairSide], momentum: Tensor, *, rate: float, momentum_factor: float
) -> tuple[Tensor, Tensor]:
    """Return one member's new weights and momentum. ``rate`` is beta and gamma; ``momentum_factor`` is alpha.

    d <- alpha d + beta mean(end - start) - gamma (start - mean start); next <- start + d. ``group`` includes
    ``own``, and all its members must list it in the same order.
    """
    starts, ends = torch.zeros_like(own.start), torch.zeros_like(own.start)
    for side in group:
        starts.add_(side.start)
        ends.add_(side.end)
    starts.div_(float(len(group)))
    ends.div_(float(len(group)))
    # beta (mean end - mean start) - gamma (start - mean start), with beta = gamma, is beta (mean end - start).
    momentum = (momentum * momentum_factor).add_((ends - own.start).mul_(rate))
    return own.start + momentum, momentum


def pair_contraction(*, rate: float, momentum_factor: float, group: int = 2) -> float:
    """Return the factor by which a ``pair_step`` in random groups scales the variance between members.

    Members drift apart if it exceeds 1. It is the largest eigenvalue of the gradient-free recursion for the
    second moments of distance and momentum. For pairs, a momentum of 0.9 is stable up to a rate of 0.37, and
    0.5 up to 1.49.
    """
    retained = 1.0 - 1.0 / group
    g, m = rate, momentum_factor
    # The rows give the next E[e^2], E[e d] and E[d^2] in terms of the current ones. Subtracting a random
    # group's mean from e leaves the fraction `retained` of its variance.
    moved = torch.tensor([g * g * retained, -2 * m * g * retained, m * m], dtype=torch.float64)
    crossed = moved + torch.tensor([-g * retained, m, 0.0], dtype=torch.float64)
    distance = crossed + torch.tensor([1.0 - g * retained, m, 0.0], dtype=torch.float64)
    return float(torch.linalg.eigvals(torch.stack([distance, crossed, moved])).abs().max())
