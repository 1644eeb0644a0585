"""Compares a faster way through a model's forward and backward pass with the plain one.

With other kernels, rounding errors add up from layer to layer, until a wrong gradient could hide among them. A few
layers are therefore compared tensor by tensor, where both ways give them the same inputs and the same gradient of their
outputs. A graph runs the same kernels, so every layer must agree about as well as two plain passes do.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.data.batches.windows import Batch
from gossamer.training.devices import agreement
from gossamer.training.inner.checks.sketch import Sketch, limits_for
from gossamer.training.models.adapters.lora import has_fused_experts
from gossamer.training.models.adapters.random_adapters import random_adapters
from gossamer.training.models.definition.towers import decoder_layers
from gossamer.training.models.formats.frozen_linear import rounds_inputs
from gossamer.training.models.forward.packed_inputs import PackedInputs

SAMPLED_VALUES = 1 << 16
"""About this many values of each tensor are compared."""
TRACED_CUTS, CHECKED_CUTS = (0.5, 0.75), (0.15, 0.4)
"""Where the documents of a row begin, as fractions of its length."""
ATTEMPTS = 2
SIZE_MIN = 0.01
SPEED_UP_MIN = 1.02
TIMED_TURNS, TURN_S_MIN = 2, 0.75

type Switch = Callable[[bool], None]
"""Turns the faster way on or off."""


@dataclass(frozen=True, slots=True)
class Trial:
    model: nn.Module
    backward: Callable[[Batch], Tensor]
    """Adds the gradient of a micro-batch to the parameters', and returns its loss."""
    gradient: Tensor
    """The flat vector of which the parameters' gradients are views."""
    batches: Sequence[Batch]
    """A micro-batch of every size that a step has."""
    dtype: torch.dtype
    clock: Callable[[], float] = time.perf_counter

    def trace(self) -> None:
        """Take the passes that are compiled or recorded, and wait for the device."""
        torch.stack([self.backward(_recut(each, TRACED_CUTS, 0)) for each in self.batches]).cpu()

    def disagreement(self, switch: Switch) -> str | None:
        """Return why other kernels are wrong, or None. They are left off. No other thread may read the weights."""
        layers = decoder_layers(self.model)
        compared = _one_of_each_kind(layers)
        dtype, slack = agreement.for_layer(self.dtype, is_rounded(self.model))
        with _perturbed(self.model):
            for batch in self.batches:
                pins = _Pins(layers, compared)
                results = partial(self._results, _recut(batch, CHECKED_CUTS, 1), switch, pins, compared)
                plain = results(False)  # It sets the pins.
                if reason := agreement.disagreement(partial(results, True), plain.copy, dtype, slack=slack):
                    return reason
        return None

    def recorded_disagreement(self, unrecorded: Callable[[], AbstractContextManager[None]]) -> str | None:
        """Return why the graphs are wrong, or None. Passes go through them, except within ``unrecorded``."""
        floor = agreement.TOLERANCES[torch.bfloat16 if is_rounded(self.model) else self.dtype]
        checked = [_recut(each, CHECKED_CUTS, 1) for each in self.batches]
        noises: list[list[Tensor]] = [[] for _ in checked]
        with _perturbed(self.model):
            for _ in range(ATTEMPTS):  # One pair of plain passes may agree better than most.
                with unrecorded():
                    plain = [(self._sketch(each), self._sketch(each)) for each in checked]
                self.trace()
                wrong = []
                for batch, (first, second), own in zip(checked, plain, noises, strict=True):
                    own.append(first.distances(second, SIZE_MIN))
                    distances_L = self._sketch(batch).distances(first, SIZE_MIN)
                    wrong += distances_L[distances_L > limits_for(floor, torch.stack(own).amax(0))].tolist()
                if not wrong:
                    return None
        return f"its gradients differ by up to {max(wrong):.1%} in a layer"

    def _sketch(self, batch: Batch) -> Sketch:
        self.gradient.zero_()
        self.backward(batch)
        return Sketch.of(self.model)

    def slowness(self, switch: Switch) -> str | None:
        """Return None if the faster way deserves its name. The best times of alternating turns are compared."""
        pairs = [(self._seconds(switch, True), self._seconds(switch, False)) for _ in range(TIMED_TURNS)]
        speed_up = min(each for _, each in pairs) / min(each for each, _ in pairs)
        return f"it has {speed_up:.2f} times the speed without it" if speed_up < SPEED_UP_MIN else None

    def _seconds(self, switch: Switch, is_on: bool) -> float:
        with _switched(switch, is_on):
            times = [self.clock()]
            while times[-1] - times[0] < TURN_S_MIN:
                self.trace()
                times.append(self.clock())
        return min(after - before for before, after in pairwise(times))

    def _results(
        self, batch: Batch, switch: Switch, pins: _Pins, compared: Sequence[nn.Module], is_on: bool
    ) -> list[Tensor]:
        with _switched(switch, is_on), pins.holding(is_on) as passed:
            self.gradient.zero_()
            loss = self.backward(batch)
        others = {
            each
            for layer in decoder_layers(self.model)
            if layer not in compared
            for each in layer.parameters()
        }
        close = [
            each.grad for each in self.model.parameters() if each.grad is not None and each not in others
        ]
        # Alone, the gradient of a bias may be nothing but rounding errors.
        vectors = [_sampled(each) for each in close if each.dim() < 2]
        matrices = [_sampled(each) for each in close if each.dim() >= 2]
        joined = [torch.cat(vectors)] if vectors else []
        return [loss.cpu(), *passed, *matrices, *joined]


def is_rounded(model: nn.Module) -> bool:
    """Return whether the smallest change can move an input by a step of INT8, or send a token to another expert."""
    return rounds_inputs(model) or has_fused_experts(model)


@contextlib.contextmanager
def _switched(switch: Switch, is_on: bool) -> Iterator[None]:
    try:
        switch(is_on)
        yield
    finally:
        switch(False)


def _recut(batch: Batch, cuts: Sequence[float], shift: int) -> Batch:
    """Return a micro-batch of the same shapes, whose tokens are shifted and whose documents begin at ``cuts``."""
    inputs, targets = batch
    if not isinstance(inputs, PackedInputs):
        return inputs.roll(shift, -1), targets
    rows, length = inputs.tokens.shape
    parts = torch.arange(length).tensor_split([int(cut * length) for cut in cuts])
    positions = torch.cat([torch.arange(len(part)) for part in parts]).repeat(rows, 1)
    return PackedInputs(inputs.tokens.roll(shift, 1), positions), targets


def _one_of_each_kind(layers: Sequence[nn.Module]) -> list[nn.Module]:
    """Layers of one kind share their compiled code, except the first, whose inputs may need no gradient."""

    def kind_of(layer: nn.Module) -> tuple[object, ...]:
        return tuple((type(each), getattr(each, "sliding_window", None)) for each in layer.modules())

    return [*layers[:1], *{kind_of(layer): layer for layer in layers[1:]}.values()]


@contextlib.contextmanager
def _perturbed(model: nn.Module) -> Iterator[None]:
    """Adapters begin at zero, which hides their part in every product, and the gradients of half of them."""
    kept: dict[Tensor, Tensor | None] = {}
    try:
        for name, values in random_adapters(model):
            weight = model.get_parameter(name).data
            kept[weight] = weight.to("cpu", copy=True) if weight.any() else None
            weight.copy_(values)
        yield
    finally:
        for weight, saved in kept.items():
            weight.zero_() if saved is None else weight.copy_(saved)


def _sampled(tensor: Tensor) -> Tensor:
    return tensor.detach().flatten()[:: (tensor.numel() // SAMPLED_VALUES) | 1].to("cpu", copy=True)


class _Pins:
    """Keeps what enters and leaves the ``compared`` layers in one pass, and puts that in its place in another."""

    def __init__(self, layers: Sequence[nn.Module], compared: Sequence[nn.Module]) -> None:
        self.layers = [
            each for number, each in enumerate(layers) if {*layers[number : number + 2]} & {*compared}
        ]
        self._compared = [number for number, each in enumerate(layers) if each in compared]
        self._numbers = {layer: number for number, layer in enumerate(layers)}
        self._kept: dict[tuple[int, bool], Tensor] = {}

    @contextlib.contextmanager
    def holding(self, is_replacing: bool) -> Iterator[list[Tensor]]:
        """Yield a list that gets samples of the compared layers' outputs, and of the gradients of their inputs."""
        passed: list[Tensor] = []

        def exchange(number: int, is_gradient: bool, values: Tensor) -> Tensor:
            if number + is_gradient in self._compared:
                passed.append(_sampled(values))
            if is_replacing:
                return torch.empty_like(values).copy_(self._kept[number, is_gradient])
            self._kept[number, is_gradient] = values.to("cpu", copy=True)
            return values.clone()

        def hook(layer: nn.Module, _args: object, outputs: Any) -> Any:
            pin = partial(_Pin.apply, partial(exchange, self._numbers[layer]))
            return pin(outputs) if isinstance(outputs, Tensor) else (pin(outputs[0]), *outputs[1:])

        with contextlib.ExitStack() as hooks:
            for layer in self.layers:
                hooks.enter_context(layer.register_forward_hook(hook))
            yield passed


class _Pin(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, exchange: Callable[[bool, Tensor], Tensor], values: Tensor) -> Tensor:
        ctx.exchange = exchange
        return exchange(False, values)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
        return None, ctx.exchange(True, gradient)
