"""How a gradient becomes a step, and the learning rate of each step.

Owns the registry of optimizers. Their state is flat fp32 vectors in layout order, like the weights, so that a
checkpoint is a handful of vectors. Decay acts on the weights themselves (Loshchilov, Hutter, arXiv 1711.05101), and
only on those of kind weight and embedding.

Relies on: gradients are finite and clipped (``training.inner.trainer``), so that no step makes a weight that is
not finite.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from gossamer.training.inner.muon import orthogonalise_
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, OptimizerSpec, SgdSpec

MOMENTUM_MIN = 1e-30
"""Momentum of a smaller size becomes zero."""

EPSILON = 1e-8
"""Added to the root of AdamW's mean of squares: torch's default."""

_DECAYED = ("weight", "embedding")


class Optimizer(Protocol):
    """Changes the live weights by the gradient."""

    state: dict[str, Tensor]
    """The vectors of a checkpoint, by name: in layout order, of all weights or of those that have such a state."""

    def take_step(self, rate: float) -> None:
        """Change the weights by the gradient at this learning rate. The gradient may be used up."""

    def resume(self, step: int) -> None:
        """Go on from ``step`` with the ``state`` of then."""

    def fault_of(self, state: Mapping[str, Tensor]) -> str | None:
        """Why finite vectors of the right length cannot be a state of this optimizer; None if they can."""


def build_optimizer(
    spec: OptimizerSpec, layout: ParameterLayout, live: Tensor, gradient: Tensor
) -> Optimizer:
    """The optimizer of a model whose parameters and gradients are views of flat ``live`` and ``gradient``."""
    if isinstance(spec, AdamWSpec):
        return AdamW(spec, layout.spans, live, gradient)
    if isinstance(spec, MuonSpec):
        return Muon(spec, layout, live, gradient)
    return Sgd(spec, layout, live, gradient)


class AdamW:
    """Torch's fused AdamW on the ``spans`` of flat vectors, in stretches that decay alike.

    Torch's own class is not used: making one imports torch's compiler, two seconds and 70 MB of every daemon.
    """

    def __init__(
        self, spec: AdamWSpec | MuonSpec, spans: Sequence[TensorSpan], live: Tensor, gradient: Tensor
    ) -> None:
        self._spec = spec
        mean, square = (live.new_zeros(_size(spans)) for _ in range(2))
        self.state = {"adam_mean": mean, "adam_square": square}
        self._decaying, self._others = (
            _Stretches.of(spans, live, gradient, mean, square, decayed=decayed) for decayed in (True, False)
        )

    def take_step(self, rate: float) -> None:
        """One step of AdamW."""
        self._move(self._decaying, rate, self._spec.weight_decay)
        self._move(self._others, rate, 0.0)

    def _move(self, stretches: _Stretches, rate: float, decay: float) -> None:
        adamw(
            stretches.live,
            stretches.gradient,
            stretches.mean,
            stretches.square,
            [],
            stretches.steps,
            fused=True,
            amsgrad=False,
            beta1=self._spec.beta1,
            beta2=self._spec.beta2,
            lr=rate,
            weight_decay=decay,
            eps=EPSILON,
            maximize=False,
        )

    def resume(self, step: int) -> None:
        """Correct the moments' bias as at ``step``."""
        for steps in (*self._decaying.steps, *self._others.steps):
            steps.fill_(float(step))

    def fault_of(self, state: Mapping[str, Tensor]) -> str | None:
        """A mean of squares is never negative."""
        return "adam_square has a negative element" if bool((state["adam_square"] < 0).any()) else None


@dataclass(frozen=True, slots=True, eq=False)
class _Stretches:
    """The stretches of four vectors that decay, or those that do not: views, in flat-vector order."""

    live: list[Tensor]
    gradient: list[Tensor]
    mean: list[Tensor]
    square: list[Tensor]
    steps: list[Tensor]
    """Steps taken, which torch counts for each stretch."""

    @classmethod
    def of(
        cls,
        spans: Sequence[TensorSpan],
        live: Tensor,
        gradient: Tensor,
        mean: Tensor,
        square: Tensor,
        *,
        decayed: bool,
    ) -> _Stretches:
        """``mean`` and ``square`` hold the ``spans`` alone, ``live`` and ``gradient`` all weights."""
        places = [(whole, own) for whole, own, decays in _stretches(spans) if decays is decayed]
        return cls(
            [live[whole] for whole, _ in places],
            [gradient[whole] for whole, _ in places],
            [mean[own] for _, own in places],
            [square[own] for _, own in places],
            [live.new_zeros(()) for _ in places],
        )


def _stretches(spans: Sequence[TensorSpan]) -> Iterator[tuple[slice, slice, bool]]:
    """Neighbours among ``spans`` that decay alike: their place in a vector of all weights, that in one of ``spans``
    alone, and whether they decay."""
    first, start = 0, 0
    for last, span in enumerate(spans, 1):
        decays = span.kind in _DECAYED
        following = spans[last] if last < len(spans) else None
        if following and following.start == span.stop and (following.kind in _DECAYED) is decays:
            continue
        whole = slice(spans[first].start, span.stop)
        stop = start + whole.stop - whole.start
        yield whole, slice(start, stop), decays
        first, start = last, stop


def _size(spans: Sequence[TensorSpan]) -> int:
    return sum(span.stop - span.start for span in spans)


class Muon:
    """Muon for matrices that are no embeddings, AdamW for the rest, whose rate follows that of the matrices."""

    def __init__(self, spec: MuonSpec, layout: ParameterLayout, live: Tensor, gradient: Tensor) -> None:
        matrices = [span for span in layout.spans if _is_matrix(span)]
        others = [span for span in layout.spans if not _is_matrix(span)]
        self._spec = spec
        self._adamw = AdamW(spec, others, live, gradient)
        self._momentum = live.new_zeros(_size(matrices))
        self.state = {"muon_momentum": self._momentum, **self._adamw.state}
        self._stretches = [(gradient[whole], self._momentum[own]) for whole, own, _ in _stretches(matrices)]
        self._live, self._gradient = (
            [vector[span.start : span.stop].view(span.shape) for span in matrices]
            for vector in (live, gradient)
        )

    def take_step(self, rate: float) -> None:
        """One step of each."""
        self._adamw.take_step(rate * self._spec.adamw_learning_rate / self._spec.learning_rate)
        for gradient, momentum in self._stretches:
            momentum.lerp_(gradient, 1 - self._spec.momentum)
            torch.hardshrink(momentum, MOMENTUM_MIN, out=momentum)
            gradient.lerp_(momentum, self._spec.momentum)  # Nesterov's look ahead
        orthogonalise_(self._gradient)
        for weight, step in zip(self._live, self._gradient, strict=True):
            # A tall matrix is given longer steps, so that its outputs change as much as those of a square one.
            stretch = math.sqrt(max(1.0, weight.shape[0] / weight.shape[1]))
            weight.mul_(1 - rate * self._spec.weight_decay).add_(step, alpha=-rate * stretch)

    def resume(self, step: int) -> None:
        """Go on with AdamW; Muon does not depend on the step."""
        self._adamw.resume(step)

    def fault_of(self, state: Mapping[str, Tensor]) -> str | None:
        """What AdamW finds; any finite momentum can be."""
        return self._adamw.fault_of(state)


def _is_matrix(span: TensorSpan) -> bool:
    return span.kind == "weight" and len(span.shape) == 2


class Sgd:
    """Gradient descent with momentum: ``m <- momentum m + g``, ``w <- w - rate (m + decay w)``."""

    def __init__(self, spec: SgdSpec, layout: ParameterLayout, live: Tensor, gradient: Tensor) -> None:
        self._momentum = torch.zeros_like(live)
        self.state = {"momentum": self._momentum}
        self._spec = spec
        self._live = live
        self._gradient = gradient
        self._decay: Tensor | None = None
        if spec.weight_decay:
            self._decay = torch.zeros_like(live)
            for span in layout.spans:
                if span.kind in _DECAYED:
                    self._decay[span.start : span.stop] = spec.weight_decay

    def take_step(self, rate: float) -> None:
        """One step: a few passes over flat vectors."""
        self._momentum.mul_(self._spec.momentum).add_(self._gradient)
        # The momentum of a unit that stopped learning would halve its way down to denormal numbers, with which a
        # processor reckons ten times slower, and stay there.
        torch.hardshrink(self._momentum, MOMENTUM_MIN, out=self._momentum)
        if self._decay is not None:
            self._live.addcmul_(self._live, self._decay, value=-rate)
        self._live.add_(self._momentum, alpha=-rate)

    def resume(self, step: int) -> None:
        """Nothing depends on the step."""

    def fault_of(self, state: Mapping[str, Tensor]) -> str | None:
        """Any finite momentum can be."""
        return None


def learning_rate(spec: OptimizerSpec, steps: int, step: int) -> float:
    """The rate of 0-based ``step`` of ``steps``: a linear warm-up, then a cosine to ``min_rate_fraction``."""
    if step < spec.warmup_steps:
        return spec.learning_rate * (step + 1) / spec.warmup_steps
    progress = min(1.0, (step - spec.warmup_steps) / max(1, steps - spec.warmup_steps))
    cosine = 0.5 * (1 + math.cos(math.pi * progress))
    return spec.learning_rate * (spec.min_rate_fraction + (1 - spec.min_rate_fraction) * cosine)


def rate_in_run(spec: OptimizerSpec, steps: int, step: int, stage: tuple[int, int]) -> float:
    """The rate of a member's ``step`` while the run is at ``stage``, between two of its steps.

    Members of one speed have the rate of their own step. Faster and slower ones follow the run, so that all settle
    together; but each warms up by itself.
    """
    first, last = stage
    rate = learning_rate(spec, steps, min(max(step, first), last))
    return rate if step >= spec.warmup_steps else min(rate, learning_rate(spec, steps, step))
