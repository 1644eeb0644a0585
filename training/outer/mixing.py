"""Gossip mixing rules, and sanity checks on the weights that peers send.

All functions take flat fp32 CPU tensors and leave their inputs unchanged. The rules are:

* ``mean``: the plain average of the node's own weights and its peers'.
* ``variance_corrected``: the same average, with each tensor then scaled about its mean until its variance
  equals the mean variance of the inputs (Tian, Al-Ars, Kitsak and Hofstee, arXiv 2404.04616; here the target
  covers all inputs). Averaging k independently initialized models shrinks the variance, and with it the
  activations, by up to a factor of k. The gain is 1 for similar models and is capped at sqrt(k), the gain
  that k uncorrelated models need. Normalization tensors and scalars are only averaged.

Both rules are bit-for-bit invariant to the order of the inputs, because each tensor is summed in ascending
order of (variance, mean).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.codecs.codec import Codec, NotFinite, all_finite
from gossamer.training.kernel_library import BLOCK
from gossamer.training.layout import TensorSpan
from gossamer.training.moments import Moments, moments_of, moments_of_each
from gossamer.training.spec.sections import MixingRuleName

EPSILON = 1e-12
"""Added to both variances before dividing them, so that constant tensors get a gain of 1."""

EXCESS_MAX = 10.0
"""The largest allowed ratio of a peer's norm or variance to the local one."""

RMS_FLOOR = 1e-3
"""Lower bound on the local RMS in that comparison, so that a near-zero tensor does not reject every peer."""

ZERO_RMS_FLOOR = 3e-2
"""The floor for zero-initialized tensors, which are still nearly zero on a node that is five times slower.

It also applies to the A matrices of adapters, which whitened updates soon take far beyond their initial values.
"""

WARMING_UP_RMS_FLOOR = 3.0
"""The floor for a node that is warming up. Its weights are no reference yet, so this is well above trained weights."""

WARMING_UP_TOKENS_SHARE = 0.1
"""A node is warming up, relative to a peer, if it has trained on less than this fraction of the peer's tokens."""

CHUNK = 1 << 16
"""Elements mixed at a time, sized for the CPU cache."""


@dataclass(frozen=True, slots=True, eq=False)
class MixResult:
    """A mixed fragment. Each ratio is output variance over mean input variance, averaged over corrected elements."""

    values: Tensor
    variance_ratio_before: float
    """The ratio of the plain average: 1 for identical models, 1/k for k uncorrelated ones."""
    variance_ratio_after: float
    gain_max: float
    """The largest gain applied to any tensor; 1 under ``mean``."""


@dataclass(frozen=True, slots=True)
class RejectedValues:
    code: str
    text: str


def mix(
    rule: MixingRuleName, own: Tensor, others: Sequence[Tensor], spans: Sequence[TensorSpan]
) -> MixResult:
    """Mix ``own`` with ``others``, all laid out as ``spans``. Every input must have passed ``check_peer_values``."""
    return mix_measured(rule, *(MeasuredValues.of(values, spans) for values in (own, *others)))


def mix_measured(rule: MixingRuleName, own: MeasuredValues, *others: MeasuredValues) -> MixResult:
    """Like ``mix``, but reuse the moments that were computed during validation."""
    models = (own, *others)
    values = torch.empty_like(own.values)
    measured, ratio_before, ratio_after, gain_max = 0, 0.0, 0.0, 1.0
    for index, span in enumerate(own.spans):
        mixed = values[span.start : span.stop]
        ordered = sorted(models, key=lambda model: model.moments[index])
        _average([model.values[span.start : span.stop] for model in ordered], out=mixed)
        if span.kind in ("norm", "scalar"):
            continue
        target = math.fsum(model.moments[index].variance for model in models) / len(models)
        before = moments_of(mixed)
        ratio = (before.variance + EPSILON) / (target + EPSILON)
        gain = 1.0
        if rule == "variance_corrected":
            gain = min(math.sqrt(1 / ratio), math.sqrt(len(models)))
            _rescale(mixed, centre=before.mean, gain=gain)
        size = span.stop - span.start
        measured += size
        ratio_before += size * ratio
        ratio_after += size * ratio * gain**2
        gain_max = max(gain_max, gain)
    if not measured:
        return MixResult(values, 1.0, 1.0, 1.0)
    return MixResult(values, ratio_before / measured, ratio_after / measured, gain_max)


def decode_or_reject(codec: Codec, data: bytes | memoryview, count: int) -> Tensor | RejectedValues:
    try:
        return codec.decode(data, count)
    except ValueError as error:
        return rejection_of(error)


def rejection_of(error: ValueError) -> RejectedValues:
    return RejectedValues("non-finite" if isinstance(error, NotFinite) else "shape", str(error))


@dataclass(frozen=True, slots=True, eq=False)
class MeasuredValues:
    values: Tensor
    spans: Sequence[TensorSpan]
    moments: Sequence[Moments]

    @classmethod
    def of(cls, values: Tensor, spans: Sequence[TensorSpan]) -> MeasuredValues:
        return cls(values, spans, moments_of_each(values, spans))

    def without_values(self) -> MeasuredValues:
        """Return a copy that keeps only the shape of the values. It can still check a peer's."""
        return MeasuredValues(torch.empty_like(self.values, device="meta"), self.spans, self.moments)

    def check(self, theirs: Tensor, *, warming_up: bool = False) -> MeasuredValues | RejectedValues:
        """Validate a peer's values against these local ones. Return them with their moments, or a rejection.

        Rejects a wrong shape, a non-finite element, and a fragment norm, tensor norm or tensor variance more
        than 10 times the local one. The variance of normalization tensors is not compared, because they start
        constant. With ``warming_up``, the local weights are assumed to be at least as large as trained ones.
        """
        if theirs.shape != self.values.shape:
            return RejectedValues(
                "shape", f"{tuple(theirs.shape)} values, expected {tuple(self.values.shape)}"
            )
        measured = MeasuredValues.of(theirs, self.spans)
        rejection = self.check_moments(measured.moments, warming_up=warming_up)
        if rejection is None:
            return measured
        # Non-finite values always fail the magnitude check, so only rejected values need this extra pass.
        return rejection if all_finite(theirs) else RejectedValues("non-finite", "an element is not finite")

    def check_moments(self, theirs: Sequence[Moments], *, warming_up: bool = False) -> RejectedValues | None:
        own_square_sum = their_square_sum = 0.0
        adapters = (mine for span, mine in zip(self.spans, self.moments, strict=True) if _is_adapter(span))
        adapter_square = max((mine.mean_square for mine in adapters), default=0.0)
        for span, mine, peer in zip(self.spans, self.moments, theirs, strict=True):
            if span.kind == "buffer":  # Statistics and counters can have any size.
                if not math.isfinite(peer.mean_square):
                    return RejectedValues("non-finite", f"an element of {span.name} is not finite")
                continue
            size = span.stop - span.start
            starts_small = span.kind == "bias" or _is_adapter(span) or ".token_deltas." in span.name
            floor = ZERO_RMS_FLOOR if starts_small else RMS_FLOOR
            floor_square = (WARMING_UP_RMS_FLOOR if warming_up else floor) ** 2
            if _is_adapter(span):
                # A matrices move much faster than B matrices, whose values can be swamped by their quantization error.
                floor_square = max(floor_square, adapter_square * _share_in_mixed_blocks(span))
            mine_square, peer_square = mine.mean_square, peer.mean_square
            # Negated so that NaN and infinity are rejected too.
            if not peer_square <= EXCESS_MAX**2 * max(mine_square, floor_square):
                return RejectedValues(
                    "norm", f"the norm of {span.name} is more than {EXCESS_MAX:g} times ours"
                )
            if span.kind != "norm" and not peer.variance <= EXCESS_MAX * max(mine.variance, floor_square):
                return RejectedValues(
                    "variance", f"the variance of {span.name} is more than {EXCESS_MAX:g} times ours"
                )
            own_square_sum += size * max(mine_square, floor_square)
            their_square_sum += size * peer_square
        if not their_square_sum <= EXCESS_MAX**2 * own_square_sum:
            return RejectedValues("norm", f"the fragment's norm is more than {EXCESS_MAX:g} times ours")
        return None


def _is_adapter(span: TensorSpan) -> bool:
    return ".lora_" in span.name


def _share_in_mixed_blocks(span: TensorSpan) -> float:
    """Return the fraction of a tensor's values that codecs may scale together with those of other tensors."""
    whole_blocks = max(0, span.stop // BLOCK - math.ceil(span.start / BLOCK))
    return 1 - whole_blocks * BLOCK / max(1, span.stop - span.start)


def check_peer_values(
    own: Tensor, theirs: Tensor, spans: Sequence[TensorSpan], *, warming_up: bool = False
) -> RejectedValues | None:
    checked = MeasuredValues.of(own, spans).check(theirs, warming_up=warming_up)
    return checked if isinstance(checked, RejectedValues) else None


def _average(models: Sequence[Tensor], *, out: Tensor) -> None:
    for start in range(0, len(out), CHUNK):
        stop = start + CHUNK
        total = torch.add(models[0][start:stop], models[1][start:stop], out=out[start:stop])
        for model in models[2:]:
            total.add_(model[start:stop])
        total.div_(len(models))


def _rescale(values: Tensor, *, centre: float, gain: float) -> None:
    for start in range(0, len(values), CHUNK):
        values[start : start + CHUNK].mul_(gain).add_(centre * (1 - gain))
