"""Adapts rates and momentum to the swarm (``outer.scale_with_swarm``). It does no I/O.

N contributors multiply the effective batch by N, which gives the swarm a *gain* of sqrt(N). Between merges each
member trains alone on its own small batches, so the gain fades as the interval grows. The gain raises the inner
learning rate and shortens the inner momentum.

A fixed outer momentum makes up for long intervals. It only compounds the inner momentum if merges are a few steps
apart or there is nothing to average. With ``outer.variance_correction = "momentum"``, it is measured instead.
"""

import math
import statistics
from collections import deque
from collections.abc import Sequence

from gossamer.training.spec.models import CustomSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec, nesterov_rate_max
from gossamer.training.spec.step_plan import StepPlan

FULL_GAIN_STEPS = 16
"""Up to this many steps between merges, the swarm has its full gain."""
CONTRIBUTORS_MAX = 8
"""More contributors do not raise the gain, because a single member's steps would become unstable."""

FULL_MOMENTUM_STEPS = 15
"""From this interval on, the outer momentum is the spec's, because the inner momentum fades between two merges."""
FULL_MOMENTUM_CONTRIBUTORS = 4
"""It also needs this many contributors. All members must agree on both values."""


def scales_with_swarm(spec: RunSpec) -> bool:
    return isinstance(spec.outer, NesterovSpec) and spec.outer.scale_with_swarm is True


def effective_contributors(weights: Sequence[int]) -> float:
    """Return the number of equally weighted contributions that would cancel as much noise (Kish's formula)."""
    return sum(weights) ** 2 / sum(weight**2 for weight in weights)


def momentum_share(spec: RunSpec, weights: Sequence[int], dispersion: float = 1.0) -> float:
    """Return the share of ``outer.momentum`` for the merge that follows one with these averaging ``weights``.

    The weights count tokens, which gives the interval in full batches. The result is identical on every CPU.
    """
    if spec.adapts_momentum and isinstance(spec.outer, NesterovSpec) and spec.outer.momentum:
        return min(1.0, adapted_momentum(dispersion, len(weights)) / spec.outer.momentum)
    if not scales_with_swarm(spec):
        return 1.0
    context = 1 if isinstance(spec.model, MlpSpec | CustomSpec) else spec.model.context
    step_tokens = StepPlan.of(spec.train).sequences * context
    by_interval = spec.model_shards * statistics.median_high(weights) / (FULL_MOMENTUM_STEPS * step_tokens)
    by_contributors = (effective_contributors(weights) - 1) / (FULL_MOMENTUM_CONTRIBUTORS - 1)
    return min(1.0, by_interval) * min(1.0, by_contributors)


def adapted_momentum(dispersion: float, contributors: int) -> float:
    """Return the momentum that lengthens a steady direction as many times as averaging has shortened it.

    An overshoot makes the members agree on undoing it, which lowers the dispersion and so the momentum. Owners only
    claim the dispersion, so it is limited to that of independent pseudo-gradients.
    """
    return 1 - 1 / min(dispersion, math.sqrt(contributors))


def may_overshoot(spec: RunSpec, weights: Sequence[int]) -> bool:
    """Return whether rescaling the average can take the outer rate past its stable range."""
    outer = spec.outer
    if not isinstance(outer, NesterovSpec) or outer.variance_correction is not True or spec.sends_signs:
        return False
    rate = outer.rate * math.sqrt(effective_contributors(weights))
    return rate > nesterov_rate_max(outer.momentum * momentum_share(spec, weights))


def scaled_rate(rate: float, gain: float) -> float:
    """Return the learning rate in a swarm. Variance correction lengthens the averaged step too, so this is modest."""
    return rate * math.sqrt(gain)


def scaled_momentum(momentum: float, gain: float) -> float:
    """Divide the horizon of a moving average by ``gain``. Merges smooth the gradients too, and already delay them."""
    return momentum if gain == 1 else max(0.0, 1 - (1 - momentum) * gain)


class SwarmGain:
    """Tracks one member's merges. Steps are that member's own."""

    def __init__(self, rotation: int = 1) -> None:
        self._gain = 1.0
        self._merged_steps: deque[int] = deque(maxlen=rotation)
        """The steps at which the merges of the last rotation were adopted."""
        self._interval = 0

    def merged(self, weights: Sequence[int], step: int, leading_share: float = 0.0) -> None:
        """Record that a merge with these averaging ``weights`` was adopted at ``step``.

        The swarm's batch is only ``1 / leading_share`` times that of its fastest member, which limits the gain.
        """
        contributors_max = 1 / max(leading_share, 1 / CONTRIBUTORS_MAX)
        self._gain = math.sqrt(min(effective_contributors(weights), contributors_max))
        self._interval = step - self._merged_steps[0] if self._merged_steps else 0
        self._merged_steps.append(step)

    def at(self, step: int) -> float:
        """Return the gain at ``step``. It returns to 1 if merges stop."""
        oldest = self._merged_steps[0] if self._merged_steps else 0
        interval = max(self._interval, step - oldest, FULL_GAIN_STEPS)
        return 1.0 + (self._gain - 1.0) * FULL_GAIN_STEPS / interval
