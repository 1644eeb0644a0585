"""Values that are unlike everybody else's: which contributions to an average, and which pulled weights, to leave out.

Owns two judgements that need no held-out data and know no peers. In a merge contributions are judged against each
other, as all owners see the same: whose norm is out of all proportion, and whose direction is against that of the rest
while the rest agree. In an exchange a node has its own weights, the only ones that it can trust, and what it pulls is
judged by distance from them (nearest-neighbour averaging, arXiv 2209.10931). There a fixed number of the farthest is
dropped; here, since few are pulled at a time and mostly nobody lies, whoever is farther than usual, or turned round.

Both rest on a majority: values that differ honestly, of members with other kinds of data, are left out like a liar's
once they are few and far, which is why a run may do without (``RunSpec.outliers``).
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.outer.averaging import Averaged
from gossamer.training.outer.mixing import Refused

NORM_MAX = 3.0
"""A contribution's norm, as a multiple of the median; as many times more as its weight is above the median one.
Measured of honest ones, who had learned as much: up to 1.7."""

WEIGHT_MAX = 2.0
"""Times the median: what weights are capped at. Who has that much may have learned for far longer than the others. It
is to blame for nothing, but one member must not move an average by so much."""

AGREEMENT_MIN = 0.1
"""Cosine between a contribution and the mean direction of the others: at the median at least so much, for one below its
negative to be left out. Measured of honest ones: never below 0; of one that is turned round: -0.13 to -0.97."""

CHANCE_MAX = 8.0
"""Weights that began differently have a cosine of 0, give or take one over the root of their number. Measured of small
models that had learned apart: up to 5.9 times as much below 0. So many times as much is no chance any more."""

JUDGED_MIN = 4
"""Contributions; of three, one that lies leaves no majority."""

DISTANCES_KEPT = 15
FARTHER_MAX = 2.0
"""What is pulled may be so many times as far as the median of what was pulled lately."""
FAR_MIN = 0.5
"""Of the norm of one's own weights: what is nearer is never far. Members that merge are at no distance at times."""

DISTANCES_MIN = 8
"""Without so many there is no telling what is usual."""


def out_of_proportion(norms: Sequence[float], weights: Sequence[int]) -> dict[int, Refused]:
    """By number, the contributions whose norm is not like that of the others.

    ``weights``: those with which they count. A weight of 1 is that of a member which has learned nothing lately; these
    are no measure, and are judged by nothing but their direction.
    """
    learned = [number for number, weight in enumerate(weights) if weight > 1 and norms[number] > 0]
    if len(learned) < JUDGED_MIN:
        return {}
    usual_norm = statistics.median(norms[number] for number in learned)
    usual_weight = statistics.median(weights[number] for number in learned)
    found: dict[int, Refused] = {}
    for number in learned:
        excess, longer = norms[number] / usual_norm, max(1.0, weights[number] / usual_weight)
        if excess > NORM_MAX * longer:
            code = "late" if longer >= WEIGHT_MAX else "norm"
            found[number] = Refused(code, f"its norm is {excess:.1f} times that of most")
    return found


class Directions:
    """Where contributions of these ``norms`` point, from products that are taken while they are averaged.

    ``factors``: what each is to be multiplied by for its direction; none where too few are judged.
    """

    def __init__(self, norms: Sequence[float]) -> None:
        judged = sum(norm > 0 for norm in norms)
        self.factors = [1 / norm if norm > 0 else 0.0 for norm in norms] if judged >= JUDGED_MIN else []
        self._along = [0.0] * len(self.factors)
        """The product of each with the sum of all directions."""
        self._square = 0.0
        """Of that sum."""
        self._count = 0

    def add(self, average: Averaged) -> None:
        """Count the next values of each, as they went into an average."""
        if self.factors:
            self._along = [sum(pair) for pair in zip(self._along, average.along, strict=True)]
            self._square += average.square
            self._count += len(average.values)

    def opposed(self) -> dict[int, Refused]:
        """By number, whose direction is against that of the rest, where the rest agree."""
        directions = enumerate(zip(self._along, self.factors, strict=True))
        cosines = {number: self._cosine(along * factor) for number, (along, factor) in directions if factor}
        if not cosines or statistics.median(cosines.values()) < AGREEMENT_MIN:
            return {}
        return {
            number: Refused("opposed", f"it goes against the others (cosine {cosine:.2f})")
            for number, cosine in cosines.items()
            if _is_against(cosine, self._count)
        }

    def _cosine(self, along: float) -> float:
        """That of a direction with the sum of the others; 0 where these cancel out."""
        others = self._square - 2 * along + 1
        return (along - 1) / math.sqrt(others) if others > 1e-6 else 0.0


def _is_against(cosine: float, count: int) -> bool:
    """Whether ``count`` values are turned round, as far as their ``cosine`` with others can tell."""
    # As for a correlation: a few values may be far from 0 by chance, but never quite at -1.
    by_chance = CHANCE_MAX / math.sqrt(count + CHANCE_MAX**2)
    return cosine < -max(AGREEMENT_MIN, by_chance)


def _norm(values: Tensor) -> float:
    # A tenth of the time that torch takes for a norm, which need not fear an overflow here.
    return math.sqrt(torch.dot(values, values).item())


@dataclass(frozen=True, slots=True)
class Judgement:
    """Of what was pulled, by number: what is not to be mixed, and whose fault that is."""

    far: frozenset[int]
    """Farther than usual. So is whoever has just come, or has been elsewhere."""
    opposed: dict[int, Refused]
    """Against our own weights: no honest member's are, however it began."""

    @property
    def left_out(self) -> frozenset[int]:
        """Both."""
        return self.far.union(self.opposed)


NO_OBJECTION = Judgement(frozenset(), {})


class Distances:
    """How far what was pulled for one fragment is from one's own weights, as a rule."""

    def __init__(self) -> None:
        self._seen: deque[float] = deque(maxlen=DISTANCES_KEPT)

    def judge(self, own: Tensor, pulled: Sequence[Tensor]) -> Judgement:
        """Which of ``pulled`` are too far from ``own``, or against it: flat fp32 of one length, all finite.

        What is left out counts as seen, too: whoever comes back from elsewhere and is far from all is soon judged by
        that.
        """
        norm = _norm(own) or 1.0
        distances = [_norm(values - own) / norm for values in pulled]
        self._seen.extend(distances)
        opposed = {}
        for number, values in enumerate(pulled):
            cosine = torch.dot(own, values).item() / (norm * (_norm(values) or 1.0))
            if _is_against(cosine, len(own)):
                opposed[number] = Refused("opposed", f"weights turned round (cosine with ours {cosine:.2f})")
        if len(self._seen) < DISTANCES_MIN:
            return Judgement(frozenset(), opposed)
        most = max(FAR_MIN, FARTHER_MAX * statistics.median_low(self._seen))
        return Judgement(frozenset(n for n, distance in enumerate(distances) if distance > most), opposed)
