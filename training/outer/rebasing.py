"""Rebases the live weights on new global weights, keeping local progress: ``live <- global + (live - base)``.

Training is paused during a rebase. Both operands may therefore be lazy, so that on the CPU a single pass over
memory computes them and updates the weights.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import OuterStep, Values, without
from gossamer.training.outer.state import OuterState


@dataclass(frozen=True, slots=True, eq=False)
class Difference:
    """A lazy ``values - subtrahend``."""

    values: Tensor
    less: Values


Anchor = Tensor | OuterStep
Origin = Tensor | Difference
"""The weights that local progress is measured from."""


def worked_out(weights: Anchor | Origin) -> Tensor:
    if isinstance(weights, OuterStep):
        return OuterState.empty(len(weights)).become(weights).anchor
    return without(weights.values, weights.less) if isinstance(weights, Difference) else weights


def rebase(live: Tensor, anchor: Anchor, base: Origin | None) -> None:
    """Rebase ``live`` in place, on any device. If ``base`` is None, local progress is discarded."""
    if base is None:
        live.copy_(worked_out(anchor))
    elif isinstance(anchor, OuterStep) and live.is_cpu and kernels.available():
        values, subtrahend = (base.values, base.less) if isinstance(base, Difference) else (base, None)
        kernels.rebase(live, anchor, values, subtrahend)
    else:
        live.sub_(worked_out(base).to(live.device)).add_(worked_out(anchor).to(live.device))
