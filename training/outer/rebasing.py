"""Rebases the live weights on new global weights, keeping local progress: ``live <- global + (live - base)``.

Training is paused during a rebase. Both operands may therefore be lazy, so that on the CPU a single pass over
memory computes them and updates the weights.
"""

from dataclasses import dataclass

from torch import Tensor

from gossamer.training import kernels
from gossamer.training.kernels import OuterStep, Values, subtract
from gossamer.training.outer.state import OuterState


@dataclass(frozen=True, slots=True, eq=False)
class Difference:
    values: Tensor
    subtrahend: Values


LazyGlobalWeights = Tensor | OuterStep
RebaseOrigin = Tensor | Difference
"""The weights that local progress is measured from."""
RebaseBlock = tuple[int, LazyGlobalWeights, RebaseOrigin | None]
"""The start of a block in the flat weights, its new global weights, and its origin."""


def materialize(weights: LazyGlobalWeights | RebaseOrigin) -> Tensor:
    if isinstance(weights, OuterStep):
        return OuterState.empty(len(weights), momentum=False).assign(weights).global_weights
    return subtract(weights.values, weights.subtrahend) if isinstance(weights, Difference) else weights


def rebase(
    live: Tensor, global_weights: LazyGlobalWeights, base: RebaseOrigin | None, *, from_zero: bool = False
) -> None:
    """Rebase ``live`` in place, on any device. If ``base`` is None, local progress is discarded.

    With ``from_zero``, the old values count as zero, so ``live`` receives the change that a rebase makes.
    """
    if base is None:
        live.copy_(materialize(global_weights))
    elif isinstance(global_weights, OuterStep) and live.is_cpu and kernels.available():
        values, subtrahend = (base.values, base.subtrahend) if isinstance(base, Difference) else (base, None)
        kernels.rebase(live, global_weights, values, subtrahend, from_zero=from_zero)
    else:
        if from_zero:
            live.zero_()
        live.sub_(materialize(base).to(live.device)).add_(materialize(global_weights).to(live.device))
