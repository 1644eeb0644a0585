"""When a point of the held-out curve is due, and how the losses of the sample become one. No I/O."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.node.curve.history import Curve, Measurement
from gossamer.node.curve.spikes import LASTING_POINTS, LASTING_STEPS
from gossamer.node.status import CurvePoint

TIME_SHARE = 0.025
"""The share of training time to spend on measurements. It leaves room below 3% for one that is slower than expected."""
GAP_SHARE = 0.02
"""Points are at least this fraction of the steps so far apart, so that a long run writes the best merge rarely."""
URGENT_GAP_SHARE = 0.005
"""The same while a spike is suspected."""
BLOCKS = 16
LOSS_MAX = 1000.0
"""The loss of a single target is capped at this value, which also stands in for one that is not a number."""


class TimeBudget:
    """Allows a measurement once enough training time has accumulated to pay for it."""

    def __init__(self) -> None:
        self.training_s = self.spent_s = 0.0
        self._fastest_s: float | None = None

    @property
    def wait_s(self) -> float:
        """The training time that is still missing for the next measurement."""
        # One slow measurement, such as the first, is paid for but does not predict the next.
        return max(0.0, self.spent_s + (self._fastest_s or 0.0) - TIME_SHARE * self.training_s) / TIME_SHARE

    def allows_measurement(self) -> bool:
        return not self.wait_s

    def expect(self, seconds: float) -> None:
        self._fastest_s = min(seconds, self._fastest_s or math.inf)

    def spend(self, seconds: float) -> None:
        self.expect(seconds)
        self.spent_s += seconds


def is_point_due(curve: Curve, budget: TimeBudget, step: int) -> bool:
    return step >= (1 + GAP_SHARE) * curve.last_step and budget.allows_measurement()


def is_point_urgent(curve: Curve, step: int, training_loss: float | None) -> bool:
    """Return whether to measure regardless of the budgets. The points that confirm a spike span its least duration."""
    gap = max(URGENT_GAP_SHARE * curve.last_step, LASTING_STEPS / (LASTING_POINTS - 1))
    return step >= curve.last_step + gap and curve.spikes.suspects_spike(training_loss)


def measurement_of(piece_losses: Sequence[Tensor], *, step: int, height: int) -> Measurement:
    losses = torch.cat([*piece_losses]).double().nan_to_num(nan=LOSS_MAX).clamp(max=LOSS_MAX)
    blocks = [block.mean().item() for block in losses.tensor_split(min(BLOCKS, len(losses)))]
    return Measurement(CurvePoint(step=step, height=height, loss=losses.mean().item()), blocks)
