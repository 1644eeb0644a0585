"""Robust aggregation of the pseudo-gradients in one partition (``merge.robust``; docs/ALGORITHMS.md).

Each is compared with those of the *judges*: the established members that have trained. One that opposes them or is far
too long is left out, and the rest are clipped to the median norm. A single merge of a few steps is too noisy to show
opposition, so each member's *agreement* is smoothed over merges.

Other members must be able to reproduce a sum bit for bit. Squares are therefore added in a fixed order, and cosines
come from integer dot products, which are exact in any order.
"""

import math
import random
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.unequal_steps import (
    TOKEN_LEAD_AMONG_FRIENDS,
    TOKEN_LEAD_AMONG_STRANGERS,
    equal_weights,
    stretch,
    weighted_mean,
)
from gossamer.training.outer.variance_correction import (
    Correction,
    VarianceCorrection,
    span_norms,
)

JUDGES_MIN = 3
"""With fewer judges there is no majority, and only newcomers are judged."""
NORM_MAX = 2.0
"""Limit on a norm, in medians, for a member that claims no more than the median tokens."""
TENSOR_NORM_MAX = 4.0
"""The same for a single tensor, into which an attacker could otherwise put its whole norm."""
FAST_LEAD = 2.0
"""A member with more than this many times the median tokens may be past a warm-up in which the others barely move."""
AVERAGE_NORM_MAX = 1.6
"""An honest average is rarely longer than this, relative to an input with a typical token count."""
OPPOSED_COSINE = -0.1
"""A pseudo-gradient is left out at once if its cosine with those of most judges is below this."""
COSINE_SCALE_MIN = 0.02
"""Cosines are measured against their typical size in the partition, but against no less than this."""
SMOOTHING = 0.25
"""The weight of the current merge in a member's agreement."""
OPPOSED_AGREEMENT = -200
"""A member whose agreement, in thousandths, is below this is left out. Unrelated updates stay near 0."""
GOOD_AGREEMENT = 200
"""From this agreement on, a member has evidently trained, so its token count is believed."""
TURNED_AGREEMENT = 600
"""A member has turned if its agreement was above this, and is below the negative of it in the current merge."""
WEIGHT_PER_NORM_MAX = 4.0
"""Limit on a weight in medians, divided by the norm in medians. It keeps an empty update from diluting the rest."""
COPY_MARGIN = 0.2
"""Pseudo-gradients whose cosine exceeds the typical one by more than this begin to count as copies of each other."""

WINDOW = 4096
"""Cosines are estimated on windows of this many values, which is a multiple of every codec's block."""
WINDOWS_MAX = 16
"""This many windows estimate a cosine to about 0.004, well below ``COSINE_SCALE_MIN``."""
SAMPLED_PRODUCTS_MAX = 1 << 26
"""Many inputs get fewer windows, because the cost grows with the square of their number."""
WEIGHT_UNIT = 1 << 20
"""The largest integer weight. Its product with an fp32 value is exact in fp64."""

Matrix = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Contributor:
    weight: int
    """The averaging weight, which is the token count capped at twice the median."""
    tokens: int
    agreement: int
    streak: int
    share: float
    is_established: bool


@dataclass(frozen=True, slots=True)
class Limits:
    clip: float
    """The norm to which pseudo-gradients are clipped, in medians."""
    lead_max: float
    """The largest factor on that norm that a member's token count can justify."""
    tokens_max: float
    """The cap on a token count when the average is rescaled, in medians."""
    opposition_max: float
    """The negative agreement that is tolerated, as a multiple of the majority's positive one."""
    probation: float
    """After this many accepted contributions in a row, a member's direction counts against it only if it turns."""
    doubted_lead: Callable[[float], float] = lambda _: 1.0
    """Maps the lead in tokens of a member that does not agree with the others to the lead in norm that it may have."""
    warm_streak: int = 0
    """Until most judges have this streak, a member with a ``FAST_LEAD`` is clipped instead of left out."""
    full_newcomers: bool = True
    """True if newcomers can have their full weight. One is then judged even beside a single member, and they are
    searched for copies of each other.
    """
    judges_directions: bool = True
    """False if updates are mostly noise, so that honest members often point apart by chance."""


AMONG_FRIENDS = Limits(
    clip=1.5,
    lead_max=TOKEN_LEAD_AMONG_FRIENDS,
    tokens_max=TOKEN_LEAD_AMONG_FRIENDS,
    opposition_max=0.6,
    probation=12,
    doubted_lead=math.sqrt,  # Independent steps add up to this length.
    warm_streak=4,
)
"""Once the model has learned what members have in common, one with unusual data pulls against the others, and harder
than they do. Leaving it out or clipping it then makes the model forget that data.
"""
AMONG_STRANGERS = Limits(
    clip=1.0, lead_max=2, tokens_max=TOKEN_LEAD_AMONG_STRANGERS, opposition_max=0.0, probation=math.inf
)
"""An attacker could pose as such a member, or as a fast one, so a run that strangers can join gives up on both."""


@dataclass(frozen=True, slots=True)
class RobustRule:
    """Averages so that every step counts the same, however fast its member is (``unequal_steps``)."""

    compares: bool
    """False if the run keeps outliers. Only the contributors' shares then apply."""
    correction: Correction | None
    limits: Limits

    def levels(self, weights: Sequence[int]) -> list[int]:
        """Return the averaging weights, before the judgement, for these capped token counts."""
        return equal_weights(weights) if self.correction else list(weights)

    def correct(self, kept: KeptInputs, spans: Sequence[TensorSpan], kind: Correction) -> VarianceCorrection:
        """Return the correction that stretches the average to the length of the fastest members' inputs."""
        norms = kept.norms
        *lengths, average = _whole_norms(norms)
        if kind == "momentum":
            # The stretch makes up for unequal lengths, so only the directions may count toward the dispersion.
            norms = np.array([[weighted_mean(lengths, kept.shares)] * len(lengths) + [average]])
        tokens = [min(each.tokens, each.weight * self.limits.tokens_max / 2) for each in kept.contributors]
        correction = VarianceCorrection.from_norms(norms, kept.shares, spans, kind)
        return correction.scaled(stretch(lengths, kept.shares, tokens))


@dataclass(frozen=True, slots=True, eq=False)
class KeptInputs:
    """The inputs that a judgement has not left out."""

    contributors: Sequence[Contributor]
    factors: Sequence[float]
    shares: Sequence[float]
    """Their averaging weights, including the judgement's ``factors``."""
    norms: Matrix
    """Their norms after clipping, in the form that ``span_norms`` returns."""


@dataclass(frozen=True, slots=True)
class Judgement:
    factors: Sequence[float]
    """The factor on each contributor's weight; 0 if it is left out."""
    clips: Sequence[float]
    """The factor on each contributor's values."""
    agreements: tuple[int, ...] = ()
    too_long: tuple[int, ...] = ()
    opposed: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class RobustAverage:
    """What a sum consists of: the weighted average of ``inputs``, rescaled by ``correction``."""

    inputs: Sequence[tuple[EncodedValues, int]]
    correction: VarianceCorrection
    judgement: Judgement


def robust_average(
    values: Sequence[EncodedValues],
    contributors: Sequence[Contributor],
    spans: Sequence[TensorSpan],
    rule: RobustRule,
    *,
    seed: bytes,
) -> RobustAverage:
    """Decide how to sum ``values``. ``seed`` selects the sample, and must depend on all inputs. Raises ValueError."""
    count = spans[-1].stop
    levels = rule.levels([contributor.weight for contributor in contributors])
    unjudged = _weighted(values, levels)
    norms = span_norms(unjudged, spans, count)
    judgement = Judgement([contributor.share for contributor in contributors], [1.0] * len(values))
    has_newcomer = rule.limits.full_newcomers and not all(each.is_established for each in contributors)
    if rule.compares and (len(values) >= JUDGES_MIN or has_newcomer):
        cosines = sampled_cosines(values, count, seed)
        sizes = [span.stop - span.start for span in spans]
        judgement = judge(contributors, norms[:, :-1], sizes, cosines, limits=rule.limits)
    kept = [index for index, factor in enumerate(judgement.factors) if factor > 0]
    shares = [levels[index] * judgement.factors[index] for index in kept]
    pulls = [share * judgement.clips[index] for index, share in zip(kept, shares, strict=True)]
    inputs = _weighted([values[index] for index in kept], pulls)
    # The weighted average is normalized, so the shortening by the clips is applied afterwards.
    scale = math.fsum(pulls) / math.fsum(shares)
    correction = VarianceCorrection(spans, [1.0] * len(spans))
    if rule.correction and len(kept) > 1:
        clipped = norms[:, kept] * [judgement.clips[index] for index in kept]
        averaged = (norms if inputs == unjudged else span_norms(inputs, spans, count))[:, -1]
        kept_inputs = KeptInputs(
            contributors=[contributors[index] for index in kept],
            factors=[judgement.factors[index] for index in kept],
            shares=shares,
            norms=np.column_stack([clipped, scale * averaged]),
        )
        correction = rule.correct(kept_inputs, spans, rule.correction)
    return RobustAverage(inputs, correction.scaled(scale), judgement)


def _whole_norms(tensor_norms: Matrix) -> list[float]:
    return [math.sqrt(math.fsum(column)) for column in np.square(tensor_norms).T.tolist()]


def _weighted(values: Sequence[EncodedValues], weights: Sequence[float]) -> list[tuple[EncodedValues, int]]:
    largest = max(weights)
    return [
        (each, max(1, round(WEIGHT_UNIT * weight / largest)))
        for each, weight in zip(values, weights, strict=True)
    ]


def could_include(average: EncodedValues, own: EncodedValues, *, count: int, seed: bytes) -> bool:
    """Return False if ``average`` does not point along ``own``, or is much longer. That is no proof of an error."""
    own_norm = own.norm()
    cosine = sampled_cosines([average, own], count, seed)[0, 1]
    return own_norm == 0 or bool(cosine > 0 and average.norm() <= AVERAGE_NORM_MAX * own_norm)


def sampled_cosines(values: Sequence[EncodedValues], count: int, seed: bytes) -> Matrix:
    """Return the matrix of cosines between ``values``, on a sample that their authors could not foresee."""
    windows = max(1, min(WINDOWS_MAX, SAMPLED_PRODUCTS_MAX // (WINDOW * len(values) ** 2)))
    parts = [slice(0, count)]
    total = count // WINDOW
    if total > windows:
        rng = random.Random(seed)
        starts = [WINDOW * int((number + rng.random()) * (total // windows)) for number in range(windows)]
        parts = [slice(start, start + WINDOW) for start in starts]
    integers = np.empty((len(values), sum(at.stop - at.start for at in parts)))
    for each, row in zip(values, integers, strict=True):
        row[:] = sample = each.gather(parts).numpy()
        row *= 2.0**15 / (float(np.abs(sample).max()) or 1.0)
        np.rint(row, out=row)
    dots = integers @ integers.T
    lengths = np.sqrt(np.maximum(dots.diagonal(), 1.0))
    cosines: Matrix = dots / lengths[:, None] / lengths[None, :]
    return cosines


def judge(
    contributors: Sequence[Contributor],
    tensor_norms: Matrix,
    sizes: Sequence[int],
    cosines: Matrix,
    *,
    limits: Limits,
) -> Judgement:
    """Judge the contributions. ``tensor_norms`` has a row for each tensor and a column for each contributor."""
    norms = _whole_norms(tensor_norms)
    judges = [
        i for i, each in enumerate(contributors) if each.is_established and each.tokens > 1 and norms[i] > 0
    ]
    if not judges:
        return Judgement([each.share for each in contributors], [1.0] * len(norms))
    median_norm = statistics.median_high(norms[index] for index in judges)
    median_tokens = statistics.median_low(contributors[index].tokens for index in judges)
    median_weight = statistics.median_high(contributors[index].weight for index in judges)
    tensor_excess = _tensor_excess(tensor_norms, sizes, judges, median_norm)
    directions = _Directions(cosines, judges, contributors, limits)
    judged = [
        i for i, each in enumerate(contributors) if len(judges) >= JUDGES_MIN or not each.is_established
    ]
    opposed = directions.opposed(judged, limits) if limits.judges_directions else []
    spares_fast = statistics.median_low(contributors[i].streak for i in judges) < limits.warm_streak
    factors = [1.0] * len(norms)
    clips = [1.0] * len(norms)
    too_long = []
    for index in judged:
        each = contributors[index]
        excess = norms[index] / median_norm
        lead = min(max(each.tokens / median_tokens, 1.0), limits.lead_max)
        is_credible = directions.agreements[index] >= GOOD_AGREEMENT
        is_long = tensor_excess[index] > TENSOR_NORM_MAX * lead or (
            excess > NORM_MAX * lead and not is_credible
        )
        if is_long and not (spares_fast and lead > FAST_LEAD):
            too_long.append(index)
        backed = min(1.0, WEIGHT_PER_NORM_MAX * excess * median_weight / each.weight)
        factors[index] = each.share * backed / directions.copies[index]
        allowed = lead if is_credible else limits.doubted_lead(lead)
        clips[index] = min(1.0, limits.clip * allowed / (excess or 1.0))
    if set(judges) <= {*too_long, *opposed}:
        too_long = []  # Each is long in another tensor, so none of them is unusual.
    for index in (*too_long, *opposed):
        factors[index] = 0.0
    return Judgement(factors, clips, tuple(directions.agreements), tuple(too_long), tuple(opposed))


def _tensor_excess(
    tensor_norms: Matrix, sizes: Sequence[int], judges: Sequence[int], median_norm: float
) -> list[float]:
    """Return each contributor's largest tensor norm, relative to the median or to the tensor's share of the whole."""
    medians = np.sort(tensor_norms[:, judges], axis=1)[:, len(judges) // 2]
    usual = np.maximum(medians, median_norm * np.sqrt(np.array(sizes) / sum(sizes)))
    excess: list[float] = (tensor_norms / usual[:, None]).max(axis=0).tolist()
    return excess


class _Directions:
    """Compares each contributor's direction with the judges'."""

    def __init__(
        self, cosines: Matrix, judges: Sequence[int], contributors: Sequence[Contributor], limits: Limits
    ) -> None:
        self._limits = limits
        self._cosines: list[list[float]] = cosines.tolist()
        self._judges = judges
        self._contributors = contributors
        pairs = [self._cosines[i][j] for i in judges for j in judges if i < j] or [0.0]
        self._scale = max(statistics.median(map(abs, pairs)), COSINE_SCALE_MIN)
        self.copies = [self._copies(index) for index in range(len(contributors))]
        """For each contributor, the number of contributions that are the same as its own, including that."""
        self._now = [self._agreement_now(index) for index in range(len(contributors))]
        self.agreements = [
            round((1 - SMOOTHING) * each.agreement + SMOOTHING * now)
            for each, now in zip(contributors, self._now, strict=True)
        ]

    def _with_judges(self, index: int) -> list[float]:
        return [self._cosines[index][other] for other in self._judges if other != index]

    def _copies(self, index: int) -> float:
        typical = self._scale
        cosines = self._with_judges(index)
        if self._limits.full_newcomers and not self._contributors[index].is_established:
            # A single judge has no typical cosine. Honest newcomers resemble each other as much as they do that judge.
            typical = max(typical, statistics.median(cosines)) if len(self._judges) == 1 else typical
            cosines = [cosine for other, cosine in enumerate(self._cosines[index]) if other != index]
        start = typical + COPY_MARGIN
        return 1 + math.fsum((cosine - start) / (1 - start) for cosine in cosines if 1 > start < cosine)

    def _agreement_now(self, index: int) -> float:
        """Return the agreement in this merge alone. A judge counts less if it has copies, or has disagreed before."""
        says = [
            (1000 + self._contributors[j].agreement) ** 2 / self.copies[j] for j in self._judges if j != index
        ]
        signs = [min(1.0, max(-1.0, cosine / self._scale)) for cosine in self._with_judges(index)]
        return (
            1000
            * math.fsum(say * sign for say, sign in zip(says, signs, strict=True))
            / (math.fsum(says) or 1.0)
        )

    def opposed(self, judged: Sequence[int], limits: Limits) -> list[int]:
        """Return those of ``judged`` that oppose the judges. There are none unless a majority remains."""
        level = statistics.median_low(self.agreements[index] for index in self._judges)
        agreement_min = min(OPPOSED_AGREEMENT, -limits.opposition_max * level)
        opposed = [index for index in judged if self._opposes(index, agreement_min, limits.probation)]
        return opposed if 2 * len(set(self._judges).intersection(opposed)) < len(self._judges) else []

    def _opposes(self, index: int, agreement_min: float, probation: float) -> bool:
        each = self._contributors[index]
        cosines = self._with_judges(index)
        has_turned = min(each.agreement, -self._now[index]) >= TURNED_AGREEMENT
        opposes_most = 2 * sum(cosine < OPPOSED_COSINE for cosine in cosines) > len(cosines)
        return has_turned or (
            each.streak < probation and (opposes_most or self.agreements[index] < agreement_min)
        )
