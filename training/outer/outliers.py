"""Outlier detection for merge contributions and pulled weights, without held-out data.

In a merge, every owner sees the same contributions, so they are compared with each other. A contribution is
an outlier if its norm is far above the median, or if it points against the others while they agree.

In an exchange, a node can trust only its own weights, so pulled weights are judged by their distance from
them. Nearest-neighbour averaging (arXiv 2209.10931) drops a fixed number of the farthest. Here few are pulled
at a time and most peers are honest, so only weights that are unusually far away or reversed are dropped.

Both checks assume a similar majority. A few honest members with very different data look like attackers, so a
run can turn the checks off (``RunSpec.outliers``).
"""

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.outer.averaging import AverageResult
from gossamer.training.outer.mixing import RejectedValues

NORM_MAX = 3.0
"""Limit on a norm, in medians, scaled up for weights above the median. Honest equal-weight norms reached 1.7."""

WEIGHT_MAX = 2.0
"""The cap on merge weights, as a multiple of the median. A member at the cap may have trained far longer than
the others, so an excessive norm excludes it without blame.
"""

AGREEMENT_MIN = 0.1
"""Threshold on the cosine between a contribution and the mean direction of the others. If the median cosine
is at least this, contributions below its negative are excluded. Honest contributions never measured below 0;
reversed ones measured -0.13 to -0.97.
"""

LIGHT_SHARE = 1 / 3
"""A contribution is light if its weight times its norm is below this share of the median. The single step of a member
with little data is, and honest ones have measured cosines down to -0.13.
"""

CHANCE_MAX = 8.0
"""Standard deviations below 0 at which a cosine is no longer chance. Independently initialized weights have a
cosine of 0 +- 1 / sqrt(n); small models trained separately measured up to 5.9 deviations below 0.
"""

JUDGED_MIN = 4
"""The fewest contributions that can be compared. With three, one attacker leaves no clear majority."""

DISTANCE_HISTORY = 15
FARTHER_MAX = 2.0
"""Limit on the distance of pulled weights, as a multiple of the recent median."""
FAR_MIN = 0.5
"""Distances below this fraction of the local norm always pass, because the median can be 0 right after a merge."""

DISTANCES_MIN = 8
"""Samples needed before the median distance is used."""


def norm_outliers(norms: Sequence[float], weights: Sequence[int]) -> dict[int, RejectedValues]:
    """Return the contributions whose norm is far above the median, by index.

    ``weights`` are their merge weights. A weight of 1 marks a member that has not trained recently. Such
    contributions are left out of the median and checked only by direction.
    """
    trained = [index for index, weight in enumerate(weights) if weight > 1 and norms[index] > 0]
    if len(trained) < JUDGED_MIN:
        return {}
    median_norm = statistics.median(norms[index] for index in trained)
    median_weight = statistics.median(weights[index] for index in trained)
    outliers: dict[int, RejectedValues] = {}
    for index in trained:
        excess, weight_ratio = norms[index] / median_norm, max(1.0, weights[index] / median_weight)
        if excess > NORM_MAX * weight_ratio:
            code = "late" if weight_ratio >= WEIGHT_MAX else "norm"
            outliers[index] = RejectedValues(code, f"its norm is {excess:.1f} times the median")
    return outliers


def light_contributions(norms: Sequence[float], weights: Sequence[int]) -> set[int]:
    """Return the indices of the contributions that move the average too little for their direction to matter."""
    influences = [norm * weight for norm, weight in zip(norms, weights, strict=True)]
    limit = LIGHT_SHARE * statistics.median(influences)
    return {index for index, influence in enumerate(influences) if influence < limit}


class DirectionCheck:
    """Compares the directions of contributions, using dot products collected while they are averaged."""

    def __init__(self, norms: Sequence[float]) -> None:
        judged = sum(norm > 0 for norm in norms)
        self.factors = [1 / norm if norm > 0 else 0.0 for norm in norms] if judged >= JUDGED_MIN else []
        """Scales each contribution to unit length. Empty if there are too few to compare."""
        self._dots = [0.0] * len(self.factors)
        """Each contribution's dot product with the sum of all unit directions."""
        self._square = 0.0
        """The squared norm of that sum."""
        self._count = 0

    def add(self, average: AverageResult) -> None:
        if self.factors:
            self._dots = [sum(pair) for pair in zip(self._dots, average.dot_products, strict=True)]
            self._square += average.squared_norm
            self._count += len(average.values)

    def opposed(self) -> dict[int, RejectedValues]:
        directions = enumerate(zip(self._dots, self.factors, strict=True))
        cosines = {index: self._cosine(dot * factor) for index, (dot, factor) in directions if factor}
        if not cosines or statistics.median(cosines.values()) < AGREEMENT_MIN:
            return {}
        return {
            index: RejectedValues("opposed", f"it points against the others (cosine {cosine:.2f})")
            for index, cosine in cosines.items()
            if _is_opposed(cosine, self._count)
        }

    def _cosine(self, dot: float) -> float:
        """Return the cosine between one direction and the sum of the others, or 0 if the others cancel out."""
        others = self._square - 2 * dot + 1
        return (dot - 1) / math.sqrt(others) if others > 1e-6 else 0.0


def _is_opposed(cosine: float, count: int) -> bool:
    # As with a correlation coefficient, short vectors can be far from 0 by chance, but never quite reach -1.
    by_chance = CHANCE_MAX / math.sqrt(count + CHANCE_MAX**2)
    return cosine < -max(AGREEMENT_MIN, by_chance)


def _norm(values: Tensor) -> float:
    # Ten times faster than torch's norm, whose overflow protection is not needed here.
    return math.sqrt(torch.dot(values, values).item())


@dataclass(frozen=True, slots=True)
class PullOutliers:
    far: frozenset[int]
    """Unusually distant. Not misbehaviour: a new or long-disconnected member is distant too."""
    opposed: dict[int, RejectedValues]
    """Pointing against the local weights, which an honest member's never do, however they were initialized."""

    @property
    def excluded(self) -> frozenset[int]:
        return self.far.union(self.opposed)


NO_OUTLIERS = PullOutliers(frozenset(), {})


class DistanceCheck:
    def __init__(self) -> None:
        self._history: deque[float] = deque(maxlen=DISTANCE_HISTORY)

    def judge(self, own: Tensor, pulled: Sequence[Tensor]) -> PullOutliers:
        """Find the ``pulled`` vectors that are too far from ``own`` or point against it. All must be finite.

        Rejected distances enter the history too, so a node that is itself far from all its peers soon accepts them.
        """
        norm = _norm(own) or 1.0
        distances = [_norm(values - own) / norm for values in pulled]
        self._history.extend(distances)
        opposed = {}
        for index, values in enumerate(pulled):
            cosine = torch.dot(own, values).item() / (norm * (_norm(values) or 1.0))
            if _is_opposed(cosine, len(own)):
                opposed[index] = RejectedValues(
                    "opposed", f"reversed weights (cosine with ours {cosine:.2f})"
                )
        if len(self._history) < DISTANCES_MIN:
            return PullOutliers(frozenset(), opposed)
        limit = max(FAR_MIN, FARTHER_MAX * statistics.median_low(self._history))
        return PullOutliers(frozenset(n for n, distance in enumerate(distances) if distance > limit), opposed)
