"""A swarm's worth: the time that one tuned machine needs to reach the swarm's loss, divided by the swarm's time.

The single machine is measured in complete runs of several lengths, each with its own learning-rate schedule,
because a run that is stopped halfway has not decayed its rate and understates what one machine can do.
"""

import math
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Literal

import msgspec

from gossamer.training.spec import sections
from gossamer.training.spec.run_spec import RunSpec


class Worth(msgspec.Struct, frozen=True):
    """A number of machines. Outside the range of the single machine's runs, it is only a bound."""

    machines: float
    bound: Literal["lower", "upper"] | None = None

    def text(self, decimals: int = 1) -> str:
        sign = {None: "", "lower": "> ", "upper": "< "}[self.bound]
        return f"{sign}{self.machines:.{decimals}f}"


def worth_of(loss: float, time_s: float, alone: Mapping[float, float]) -> Worth:
    """Return the worth of a run that reached ``loss`` in ``time_s``.

    ``alone`` maps the duration of each of the single machine's runs to its final loss. The time at which it
    first reaches ``loss`` is interpolated linearly in the logarithm of the duration, and never extrapolated.
    """
    runs = sorted(run for run in alone.items() if math.isfinite(run[1]))
    if not runs:
        return Worth(max(alone) / time_s, "lower")
    first_s, first_loss = runs[0]
    if not loss < first_loss:
        return Worth(first_s / time_s, None if loss == first_loss else "upper")
    for (shorter_s, above), (longer_s, below) in pairwise(runs):
        if below <= loss:
            fraction = (above - loss) / (above - below)
            return Worth(shorter_s * (longer_s / shorter_s) ** fraction / time_s)
    return Worth(runs[-1][0] / time_s, "lower")


def descend(loss_at: Callable[[int], float], start: int, grid: range) -> int:
    """Walk from ``start`` to a point of ``grid`` whose neighbours have no lower loss, and return it.

    ``loss_at`` is called at most once per point. The walk continues past a loss that is NaN or infinite.
    """
    losses: dict[int, float] = {}

    def loss(point: int) -> float:
        if point not in losses:
            value = loss_at(point)
            losses[point] = math.inf if math.isnan(value) else value
        return losses[point]

    best = start
    for direction in (-1, 1):
        while best + direction in grid and (loss(best) > loss(best + direction) or loss(best) == math.inf):
            best += direction
    return best


def with_learning_rate(spec: RunSpec, rate: float) -> RunSpec:
    """Return ``spec`` with this peak learning rate. Muon's two rates keep their ratio."""
    return msgspec.structs.replace(spec, optimizer=sections.with_learning_rate(spec.optimizer, rate))
