"""Outer optimizers: Nesterov (DiLoCo) and pairwise steps (NoLoCo, experimental).

These are pure functions of flat fp32 CPU tensors. They use unfused operations in a fixed order, so all
members compute identical bits from equal inputs.

With the pseudo-gradient Delta = parent - average, where parent is the previous global weights:

* ``nesterov``: m <- mu m + Delta; parent <- parent - eta (Delta + mu m) (Douillard et al., arXiv 2311.08105).
  With eta = 1 and mu = 0 this is federated averaging, bit for bit.
* ``pair_step``: there are no global weights. Members meet in small groups, and each one's own momentum pulls
  it towards the others (Kolehmainen et al., arXiv 2506.10911, equation 2).
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor


def nesterov(
    parent: Tensor, average: Tensor, momentum: Tensor, *, rate: float, momentum_factor: float
) -> tuple[Tensor, Tensor]:
    """Return the new global weights and momentum. ``rate`` is eta and ``momentum_factor`` is mu."""
    # Computed as average + (1 - eta) Delta - eta mu m, which is exactly the average for eta = 1, mu = 0.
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
