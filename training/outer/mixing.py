"""Mixing one's own fragment with those of peers, and refusing what must not be mixed.

Owns the mixing rules and the bounds on a peer's values. Pure functions of flat fp32 CPU tensors; never changes its
inputs, and knows no peers.

* ``mean``: the plain average over the set, own values included.
* ``variance_corrected``: the same average, each of its tensors then stretched about its own mean until its variance
  is the mean variance of the tensors that went in (Tian, Al-Ars, Kitsak, Hofstee, arXiv 2404.04616, their target over
  the whole set). Averaging k independently initialised models shrinks the variance up to k times, and signals with
  it; for models that are already alike the gain is 1. Normalisation tensors and scalars are averaged only, and no gain
  exceeds sqrt(k), what k uncorrelated models need.

Both are invariant under permutation of the set, bit for bit: the models are added, tensor by tensor, in ascending
order of (variance, mean), which depends on their values alone.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.codecs.codec import Codec, NotFinite, all_finite
from gossamer.training.layout import TensorSpan
from gossamer.training.moments import Moments, moments_of, moments_of_each
from gossamer.training.spec.sections import MixingRuleName

EPSILON = 1e-12
"""Added to both variances before their ratio is taken, so that constant tensors have a gain of 1."""

EXCESS_MAX = 10.0
"""A peer's norm or variance may be at most this many times one's own."""

RMS_FLOOR = 1e-3
"""Tensors of our own that are smaller than this on average (a fresh bias) are compared as if they were this large."""

ZERO_RMS_FLOOR = 3e-2
"""The same of those that every run begins at zero: who is five times slower has next to nothing there yet."""

BEGINNER_RMS_FLOOR = 3.0
"""The same for a beginner, whose initial weights are no measure: well above what trained weights come to."""

BEGINNER_TOKENS_SHARE = 0.1
"""A beginner, to somebody else, is who has trained on less than this share of the other's tokens."""

CHUNK = 1 << 16
"""Elements mixed at a time: few enough for a processor's cache."""


@dataclass(frozen=True, slots=True, eq=False)
class MixResult:
    """A mixed fragment. Ratios are variance over the mean variance of the set, averaged over corrected elements."""

    values: Tensor
    variance_ratio_before: float
    """Of the plain average: 1 for alike models, 1/k for k uncorrelated ones."""
    variance_ratio_after: float
    gain_max: float
    """The largest stretch of a tensor; 1 under ``mean``."""


@dataclass(frozen=True, slots=True)
class Refused:
    """Why a peer's values are not used: a short code, and words for a log."""

    code: str
    text: str


def mix(
    rule: MixingRuleName, own: Tensor, others: Sequence[Tensor], spans: Sequence[TensorSpan]
) -> MixResult:
    """Mix ``own`` with ``others``, flat fp32 of one length, whose tensors lie as ``spans`` say.

    Every input must have passed ``check_peer_values``.
    """
    return mix_measured(rule, *(Measured.of(values, spans) for values in (own, *others)))


def mix_measured(rule: MixingRuleName, own: Measured, *others: Measured) -> MixResult:
    """The same for values that were measured when they were checked."""
    models = (own, *others)
    values = torch.empty_like(own.values)
    measured, ratio_before, ratio_after, gain_max = 0, 0.0, 0.0, 1.0
    for number, span in enumerate(own.spans):
        mixed = values[span.start : span.stop]
        ordered = sorted(models, key=lambda model: model.moments[number])
        _average([model.values[span.start : span.stop] for model in ordered], out=mixed)
        if span.kind in ("norm", "scalar"):
            continue
        target = math.fsum(model.moments[number].variance for model in models) / len(models)
        before = moments_of(mixed)
        ratio = (before.variance + EPSILON) / (target + EPSILON)
        gain = 1.0
        if rule == "variance_corrected":
            gain = min(math.sqrt(1 / ratio), math.sqrt(len(models)))
            _stretch(mixed, about=before.mean, gain=gain)
        size = span.stop - span.start
        measured += size
        ratio_before += size * ratio
        ratio_after += size * ratio * gain**2
        gain_max = max(gain_max, gain)
    if not measured:
        return MixResult(values, 1.0, 1.0, 1.0)
    return MixResult(values, ratio_before / measured, ratio_after / measured, gain_max)


def decoded(codec: Codec, data: bytes | memoryview, count: int) -> Tensor | Refused:
    """The values that a peer sent, finite all of them, or what is wrong with its bytes."""
    try:
        return codec.decode(data, count)
    except ValueError as error:
        return refusal(error)


def refusal(error: ValueError) -> Refused:
    """What a codec found wrong with a peer's bytes."""
    return Refused("non-finite" if isinstance(error, NotFinite) else "shape", str(error))


@dataclass(frozen=True, slots=True, eq=False)
class Measured:
    """Flat fp32 values, and the moments of each of their tensors, which lie as ``spans`` say."""

    values: Tensor
    spans: Sequence[TensorSpan]
    moments: Sequence[Moments]

    @classmethod
    def of(cls, values: Tensor, spans: Sequence[TensorSpan]) -> Measured:
        """Measure ``values``."""
        return cls(values, spans, moments_of_each(values, spans))

    def check(self, theirs: Tensor, *, beginner: bool = False) -> Measured | Refused:
        """``theirs``, measured, when it may be mixed with these, one's own; otherwise what is wrong with it.

        Refuses another shape, any non-finite element, a fragment whose norm, and a tensor whose norm or variance, is
        more than 10 times one's own. The variance of normalisation tensors is not compared: they start constant.
        ``beginner``: own weights that have hardly been trained are compared as if they had.
        """
        if theirs.shape != self.values.shape:
            return Refused("shape", f"{tuple(theirs.shape)} values, expected {tuple(self.values.shape)}")
        measured = Measured.of(theirs, self.spans)
        refused = self.excess(measured.moments, beginner=beginner)
        if refused is None:
            return measured
        # Whatever is not finite is out of all proportion too, so that mostly nothing has to be looked at once more.
        return refused if all_finite(theirs) else Refused("non-finite", "an element is not finite")

    def excess(self, theirs: Sequence[Moments], *, beginner: bool = False) -> Refused | None:
        """The same for values of which only the moments are known: whether they are out of all proportion."""
        own_square_sum = their_square_sum = 0.0
        for span, mine, peer in zip(self.spans, self.moments, theirs, strict=True):
            size = span.stop - span.start
            floor = ZERO_RMS_FLOOR if span.kind == "bias" or ".lora_B." in span.name else RMS_FLOOR
            floor_square = (BEGINNER_RMS_FLOOR if beginner else floor) ** 2
            mine_square, peer_square = mine.square, peer.square
            # Written so that an overflow to infinity or NaN is refused too.
            if not peer_square <= EXCESS_MAX**2 * max(mine_square, floor_square):
                return Refused("norm", f"the norm of {span.name} is more than {EXCESS_MAX:g} times ours")
            if span.kind != "norm" and not peer.variance <= EXCESS_MAX * max(mine.variance, floor_square):
                return Refused(
                    "variance", f"the variance of {span.name} is more than {EXCESS_MAX:g} times ours"
                )
            own_square_sum += size * max(mine_square, floor_square)
            their_square_sum += size * peer_square
        if not their_square_sum <= EXCESS_MAX**2 * own_square_sum:
            return Refused("norm", f"the fragment's norm is more than {EXCESS_MAX:g} times ours")
        return None


def check_peer_values(
    own: Tensor, theirs: Tensor, spans: Sequence[TensorSpan], *, beginner: bool = False
) -> Refused | None:
    """What is wrong with a single peer's values beside one's own; None when they may be mixed."""
    checked = Measured.of(own, spans).check(theirs, beginner=beginner)
    return checked if isinstance(checked, Refused) else None


def _average(models: Sequence[Tensor], *, out: Tensor) -> None:
    for start in range(0, len(out), CHUNK):
        stop = start + CHUNK
        total = torch.add(models[0][start:stop], models[1][start:stop], out=out[start:stop])
        for model in models[2:]:
            total.add_(model[start:stop])
        total.div_(len(models))


def _stretch(values: Tensor, *, about: float, gain: float) -> None:
    for start in range(0, len(values), CHUNK):
        values[start : start + CHUNK].mul_(gain).add_(about * (1 - gain))
