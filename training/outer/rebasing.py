"""Live weights are put on a new anchor, and keep what was learned since: ``live <- anchor + (live - base)``.

Training stands still meanwhile. So neither anchor nor base has to be worked out before: on the CPU all of it is one
pass over memory.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import OuterStep, Values, without
from gossamer.training.outer.state import OuterState


@dataclass(frozen=True, slots=True, eq=False)
class Difference:
    """``values - less``, not yet worked out."""

    values: Tensor
    less: Values


Anchor = Tensor | OuterStep
Origin = Tensor | Difference
"""Weights from which progress is reckoned."""


def worked_out(weights: Anchor | Origin) -> Tensor:
    """The values themselves."""
    if isinstance(weights, OuterStep):
        return OuterState.empty(len(weights)).become(weights).anchor
    return without(weights.values, weights.less) if isinstance(weights, Difference) else weights


def rebase(live: Tensor, anchor: Anchor, base: Origin | None) -> None:
    """Change ``live``, which may be on any device; without a ``base`` it keeps nothing."""
    if base is None:
        live.copy_(worked_out(anchor))
    elif isinstance(anchor, OuterStep) and live.is_cpu and kernels.available():
        values, less = (base.values, base.less) if isinstance(base, Difference) else (base, None)
        kernels.rebase(live, anchor, values, less)
    else:
        live.sub_(worked_out(base).to(live.device)).add_(worked_out(anchor).to(live.device))
