"""Inner optimizers and the learning-rate schedule.

Optimizer state consists of flat fp32 vectors, like the weights, so a checkpoint is just a few
vectors. Weight decay is decoupled (Loshchilov and Hutter, arXiv 1711.05101) and applies only to weight
matrices and embeddings. The trainer supplies finite, clipped gradients, so a step cannot make a weight
non-finite.
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from gossamer.training.inner import whitening
from gossamer.training.inner.memory.state_place import VISITING_VALUES, StatePlace
from gossamer.training.inner.muon import orthogonalise_
from gossamer.training.inner.rate_rules import RATE_FACTOR_MAX, UNSCALED, RateFactors
from gossamer.training.layout import ParameterLayout, TensorSpan
from gossamer.training.outer.swarm_scaling import scaled_momentum
from gossamer.training.spec.sections import (
    AdamWSpec,
    MuonSpec,
    OptimizerSpec,
    SgdSpec,
    WhitenedSpec,
    decay_share_of,
)

MOMENTUM_MIN = 1e-30
"""Smaller momentum values are flushed to zero."""

EPSILON = 1e-8

_DECAYED = ("weight", "embedding")
_MOMENTUM_NAMES = frozenset({"momentum", "adam_mean", "muon_momentum"})


class Optimizer(Protocol):
    state: dict[str, Tensor]
    """The vectors to checkpoint, by name. Each covers the weights that have that state."""

    def take_step(self, rate: float, gain: float = 1.0) -> None:
        """Take one step with learning rate ``rate``. May overwrite the gradient.

        The swarm's ``gain`` shortens the momentum of AdamW and Muon (``training.outer.swarm_scaling``).
        """

    def resume(self, step: int) -> None:
        """Set the step count after ``state`` was restored from a checkpoint."""

    def check_state(self, state: Mapping[str, Tensor]) -> str | None:
        """Return why ``state`` is invalid, or None. The caller has already checked lengths and finiteness."""


def build_optimizer(
    spec: OptimizerSpec,
    layout: ParameterLayout,
    live: Tensor,
    gradient: Tensor,
    factors: RateFactors = UNSCALED,
    head: Collection[str] = (),
    *,
    state_on_host: bool = False,
) -> Optimizer:
    """Build the optimizer for a model whose parameters and gradients are views of ``live`` and ``gradient``.

    ``head`` names the tensors of an output head, which Muon leaves to AdamW like the embeddings. Only AdamW and
    whitening can keep their ``state_on_host``.
    """
    place = StatePlace(live.device, is_host=state_on_host)
    if isinstance(spec, AdamWSpec):
        return AdamW(spec, layout.spans, live, gradient, factors, place)
    if isinstance(spec, WhitenedSpec):
        return Whitened(spec, layout, live, gradient, factors, place)
    if isinstance(spec, MuonSpec):
        return Muon(spec, layout, live, gradient, head)
    return Sgd(spec, layout, live, gradient)


def forget_momentum(optimizer: Optimizer) -> None:
    """Zero the averages of the gradient. Those of its square stay, because starting them again would need a warm-up."""
    for name in _MOMENTUM_NAMES.intersection(optimizer.state):
        optimizer.state[name].zero_()


def step_in_parts(optimizer: Optimizer, rate: float, gain: float) -> Iterator[None]:
    """Take a step, and yield wherever it can be suspended. The weights change only after the last yield."""
    if isinstance(optimizer, Muon):
        yield from optimizer.step_in_parts(rate, gain)
    else:
        optimizer.take_step(rate, gain)


class AdamW:
    """Torch's fused AdamW over the ``spans`` of flat vectors.

    This calls the functional API because constructing ``torch.optim.AdamW`` imports torch's compiler, which
    would cost every daemon two seconds and 70 MB.
    """

    def __init__(
        self,
        spec: AdamWSpec | MuonSpec | WhitenedSpec,
        spans: Sequence[TensorSpan],
        live: Tensor,
        gradient: Tensor,
        factors: RateFactors = UNSCALED,
        place: StatePlace | None = None,
    ) -> None:
        self._spec = spec
        self._place = place or StatePlace(live.device)
        mean, square = (self._place.zeros(_size(spans)) for _ in range(2))
        self.state = {"adam_mean": mean, "adam_square": square}
        blocks = list(_blocks(spans, partial(_settings_of, spec, factors)))
        self._groups: list[_ParameterGroup] = []
        for settings in dict.fromkeys(settings for _, _, settings in blocks):
            slices = [(full, local) for full, local, own in blocks if own == settings]
            group = _ParameterGroup(
                settings,
                live=[live[full] for full, _ in slices],
                gradient=[gradient[full] for full, _ in slices],
                mean=[mean[local] for _, local in slices],
                square=[square[local] for _, local in slices],
                steps=[live.new_zeros(()) for _ in slices],
            )
            self._groups += group.in_pieces() if self._place.is_host else [group]

    def take_step(self, rate: float, gain: float = 1.0) -> None:
        states = [[*group.mean, *group.square] for group in self._groups]
        for moments, group in zip(self._place.visits(states), self._groups, strict=True):
            adamw(
                group.live,
                group.gradient,
                list(moments[: len(group.mean)]),
                list(moments[len(group.mean) :]),
                [],
                group.steps,
                fused=True,
                amsgrad=False,
                beta1=scaled_momentum(self._spec.beta1, gain),
                beta2=self._spec.beta2,
                lr=min(group.settings.rate_factor * rate, group.settings.rate_max),
                weight_decay=group.settings.weight_decay,
                eps=EPSILON,
                maximize=False,
            )
        self._place.settle()

    def resume(self, step: int) -> None:
        for group in self._groups:
            for steps in group.steps:
                steps.fill_(float(step))

    def check_state(self, state: Mapping[str, Tensor]) -> str | None:
        return "adam_square has a negative element" if bool((state["adam_square"] < 0).any()) else None


class _Settings(NamedTuple):
    is_decayed: bool
    """Separates the blocks even without weight decay. A CPU rounds the end of a block differently."""
    weight_decay: float
    rate_factor: float
    rate_max: float


def _settings_of(
    spec: AdamWSpec | MuonSpec | WhitenedSpec, factors: RateFactors, span: TensorSpan
) -> _Settings:
    is_decayed = span.kind in _DECAYED
    weight_decay = spec.weight_decay if is_decayed else 0.0
    if span.name in factors.rows:
        return _Settings(is_decayed, weight_decay, factors.rows[span.name], math.inf)
    rate_max = RATE_FACTOR_MAX * spec.learning_rate if factors.adamw > 1 else math.inf
    return _Settings(is_decayed, weight_decay, factors.adamw, rate_max)


@dataclass(frozen=True, slots=True, eq=False)
class _ParameterGroup:
    """Views of the contiguous blocks that have the same settings, in flat-vector order."""

    settings: _Settings
    live: list[Tensor]
    gradient: list[Tensor]
    mean: list[Tensor]
    square: list[Tensor]
    steps: list[Tensor]
    """Step counters for bias correction; torch keeps one per block."""

    def in_pieces(self) -> Iterator[_ParameterGroup]:
        for *vectors, steps in zip(self.live, self.gradient, self.mean, self.square, self.steps, strict=True):
            for live, gradient, mean, square in zip(
                *(torch.split(each, VISITING_VALUES) for each in vectors), strict=True
            ):
                yield _ParameterGroup(self.settings, [live], [gradient], [mean], [square], [steps.clone()])


def _blocks[T](
    spans: Sequence[TensorSpan], key: Callable[[TensorSpan], T]
) -> Iterator[tuple[slice, slice, T]]:
    """Join adjacent spans with the same ``key`` into blocks.

    Yields each block's slice of the full vector, its slice of a vector that holds only ``spans``, and its key.
    """
    first, start = 0, 0
    for last, span in enumerate(spans, 1):
        following = spans[last] if last < len(spans) else None
        if following and following.start == span.stop and key(following) == key(span):
            continue
        full = slice(spans[first].start, span.stop)
        stop = start + full.stop - full.start
        yield full, slice(start, stop), key(span)
        first, start = last, stop


def _size(spans: Sequence[TensorSpan]) -> int:
    return sum(span.stop - span.start for span in spans)


class Muon:
    def __init__(
        self, spec: MuonSpec, layout: ParameterLayout, live: Tensor, gradient: Tensor, head: Collection[str]
    ) -> None:
        matrices = [span for span in layout.spans if _is_hidden_matrix(span, head)]
        others = [span for span in layout.spans if not _is_hidden_matrix(span, head)]
        self._spec = spec
        self._adamw = AdamW(spec, others, live, gradient)
        self._momentum = live.new_zeros(_size(matrices))
        self.state = {"muon_momentum": self._momentum, **self._adamw.state}
        blocks = _blocks(matrices, key=lambda span: span.kind)
        self._blocks = [(gradient[full], self._momentum[local]) for full, local, _ in blocks]
        self._live, self._gradient = (
            [vector[span.start : span.stop].view(span.shape) for span in matrices]
            for vector in (live, gradient)
        )

    def take_step(self, rate: float, gain: float = 1.0) -> None:
        for _ in self.step_in_parts(rate, gain):
            pass

    def step_in_parts(self, rate: float, gain: float) -> Iterator[None]:
        beta = scaled_momentum(self._spec.momentum, gain)
        for gradient, momentum in self._blocks:
            momentum.lerp_(gradient, 1 - beta)
            torch.hardshrink(momentum, MOMENTUM_MIN, out=momentum)
            gradient.lerp_(momentum, beta)  # Nesterov look-ahead
        yield from orthogonalise_(self._gradient)
        self._adamw.take_step(rate * self._spec.adamw_learning_rate / self._spec.learning_rate, gain)
        for weight, step in zip(self._live, self._gradient, strict=True):
            # Scale up the step of a tall matrix so that its outputs change as much as a square matrix's.
            scale = math.sqrt(max(1.0, weight.shape[0] / weight.shape[1]))
            weight.mul_(1 - rate * self._spec.weight_decay).add_(step, alpha=-rate * scale)

    def resume(self, step: int) -> None:
        self._adamw.resume(step)

    def check_state(self, state: Mapping[str, Tensor]) -> str | None:
        return self._adamw.check_state(state)


def _is_hidden_matrix(span: TensorSpan, head: Collection[str]) -> bool:
    return span.kind == "weight" and len(span.shape) == 2 and span.name not in head


class Whitened:
    """Whitened updates for the matrices of LoRA adapters, and AdamW for the rows of trained tokens."""

    def __init__(
        self,
        spec: WhitenedSpec,
        layout: ParameterLayout,
        live: Tensor,
        gradient: Tensor,
        factors: RateFactors,
        place: StatePlace,
    ) -> None:
        matrices = _adapter_matrices(layout)
        others = [span for span in layout.spans if span.name not in matrices]
        self._spec = spec
        self._adamw = AdamW(spec, others, live, gradient, factors, place)
        self._whitener = whitening.Whitener(list(matrices.values()), live.device, place)
        self.state = self._whitener.state | self._adamw.state
        self._live, self._gradient = (
            [views[name] for name in matrices] for views in (layout.views(live), layout.views(gradient))
        )
        self._sides = [
            (factor, [matrix.side == side for matrix in matrices.values()])
            for side, factor in (("A", factors.a * spec.a_rate_ratio), ("B", factors.b))
        ]

    def take_step(self, rate: float, gain: float = 1.0) -> None:
        self._adamw.take_step(rate, gain)
        updates = self._whitener.updates(self._gradient, self._spec.momentum, are_finite=True)
        for factor, chosen in self._sides:
            whitening.apply_updates(
                list(compress(self._live, chosen)),
                list(compress(updates, chosen)),
                factor * rate,
                self._spec.weight_decay,
            )

    def resume(self, step: int) -> None:
        self._adamw.resume(step)
        self._whitener.steps = step

    def check_state(self, state: Mapping[str, Tensor]) -> str | None:
        return whitening.check_state(state) or self._adamw.check_state(state)


def _adapter_matrices(layout: ParameterLayout) -> dict[str, whitening.AdapterMatrix]:
    return {
        span.name: whitening.AdapterMatrix(side, span.shape)
        for span in layout.spans
        if (side := whitening.side_of(span.name, span.shape))
    }


def extra_state(spec: OptimizerSpec, layout: ParameterLayout) -> int:
    """Return the number of values by which the optimizer's state exceeds AdamW's."""
    return whitening.extra_state(_adapter_matrices(layout).values()) if isinstance(spec, WhitenedSpec) else 0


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

    def take_step(self, rate: float, gain: float = 1.0) -> None:
        self._momentum.mul_(self._spec.momentum).add_(self._gradient)
        # The momentum of a dead unit would otherwise decay into denormals and stay there. CPUs process those
        # ten times more slowly.
        torch.hardshrink(self._momentum, MOMENTUM_MIN, out=self._momentum)
        if self._decay is not None:
            self._live.addcmul_(self._live, self._decay, value=-rate)
        self._live.add_(self._momentum, alpha=-rate)

    def resume(self, step: int) -> None:
        """SGD does not depend on the step count."""

    def check_state(self, state: Mapping[str, Tensor]) -> str | None:
        return None


def learning_rate(spec: OptimizerSpec, steps: int, step: int) -> float:
    """Return the rate for 0-based ``step`` of ``steps``: linear warm-up, then linear or cosine decay."""
    if step < spec.warmup_steps:
        return spec.learning_rate * (step + 1) / spec.warmup_steps
    length = max(1, steps - spec.warmup_steps)
    progress = min(1.0, (step - spec.warmup_steps) / length)
    if share := decay_share_of(spec):
        # Members that await the final merge keep the last step's rate, which is above zero.
        left = min(1.0, max(1 - progress, 1 / length) / share)
    elif isinstance(spec, WhitenedSpec):
        left = 1 - progress
    else:
        left = 0.5 * (1 + math.cos(math.pi * progress))
    return spec.learning_rate * (spec.min_rate_fraction + (1 - spec.min_rate_fraction) * left)


def rate_in_run(spec: OptimizerSpec, steps: int, step: int, stage: tuple[int, int], since: int = 0) -> float:
    """Return a member's learning rate at its own ``step``, clamped to the swarm's step range ``stage``.

    Members that are faster or slower than the swarm follow the swarm's schedule, so that all decay together.
    Each member still completes its own warm-up. ``spec`` describes the steps ``since`` a change of plan.
    """
    first, last = stage
    steps -= since
    rate = learning_rate(spec, steps, max(0, min(max(step, first), last) - since))
    return rate if step >= spec.warmup_steps else min(rate, learning_rate(spec, steps, step))
