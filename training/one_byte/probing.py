"""Estimates the slope of the loss along a random direction from two forward passes.

This is simultaneous perturbation (Spall, "Multivariate stochastic approximation using a simultaneous
perturbation gradient approximation", IEEE Trans. Automatic Control 37, 1992; for language models, Malladi et
al., arXiv 2305.17333):

    p = (L(w + epsilon z) - L(w - epsilon z)) / (2 epsilon),   z a vector of signs.

The weights are never modified. Each layer is perturbed into a scratch buffer just before its forward pass, so
there is nothing to undo, and the extra memory is the largest layer plus the parameters outside any layer. A
layer is a member of a ``ModuleList``. It must run once per forward pass and read its parameters only then.
"""

import functools
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from gossamer.training.one_byte.directions import SIGNS_PER_WORD, Key, Perturb, perturber
from gossamer.training.one_byte.integer_state import Grid, GridSpan


@dataclass(frozen=True, slots=True)
class _Group:
    """Adjacent parameters that are perturbed together: those of one layer, or those outside any (``layer`` is None)."""

    layer: nn.Module | None
    spans: tuple[GridSpan, ...]

    @property
    def first(self) -> int:
        return self.spans[0].start // SIGNS_PER_WORD

    @property
    def end(self) -> int:
        return -(-self.spans[-1].stop // SIGNS_PER_WORD)

    @property
    def size(self) -> int:
        return (self.end - self.first) * SIGNS_PER_WORD


class Prober:
    """Probes a model whose trained parameters are views of the flat fp32 ``weights``, in ``grid`` order."""

    def __init__(self, model: nn.Module, grid: Grid, weights: Tensor) -> None:
        self._grid = grid
        self._weights = weights
        self._parameters = dict(model.named_parameters())
        self._groups = _groups(model, grid)
        layers = max((group.size for group in self._groups if group.layer is not None), default=0)
        shared = torch.empty(layers, device=weights.device)  # Only one layer runs at a time.
        self._scratch = [
            torch.empty(group.size, device=weights.device) if group.layer is None else shared[: group.size]
            for group in self._groups
        ]

    @torch.no_grad()
    def slope(self, loss: Callable[[], Tensor], key: Key, epsilon: float) -> float:
        """Return the central difference of ``loss``, which runs the model, along the direction of ``key``."""
        shift = perturber(key, self._grid.words, self._weights.device)
        above, below = (self._loss_at(loss, shift, step) for step in (epsilon, -epsilon))
        return (above - below) / (2 * epsilon)

    def _loss_at(self, loss: Callable[[], Tensor], shift: Perturb, step: float) -> float:
        hooks = []
        try:
            for group, scratch in zip(self._groups, self._scratch, strict=True):
                perturb = functools.partial(self._perturb, group, scratch, shift, step)
                if group.layer is None:
                    perturb()
                else:
                    hooks.append(group.layer.register_forward_pre_hook(perturb))
            return loss().item()
        finally:
            for hook in hooks:
                hook.remove()
            for name, view in self._grid.views(self._weights).items():
                self._parameters[name].data = view

    def _perturb(
        self, group: _Group, scratch: Tensor, shift: Perturb, step: float, *_hook_args: object
    ) -> None:
        weights = self._weights[group.first * SIGNS_PER_WORD : group.end * SIGNS_PER_WORD]
        shift(weights, group.first, step, scratch)
        for span in group.spans:
            start = span.start - group.spans[0].start
            values = scratch[start : start + math.prod(span.shape)]
            self._parameters[span.name].data = values.view(span.shape)


def _groups(model: nn.Module, grid: Grid) -> list[_Group]:
    """Group the spans of ``grid``, in order, by the layer that exclusively owns them."""
    layers = [layer for parent in model.modules() if isinstance(parent, nn.ModuleList) for layer in parent]
    inside = {id(module) for layer in layers for module in layer.modules()}
    outside = [module for module in model.modules() if id(module) not in inside]
    owners: dict[int, set[nn.Module | None]] = {}
    for layer in layers:
        for parameter in layer.parameters():
            owners.setdefault(id(parameter), set()).add(layer)
    for module in outside:
        for parameter in module.parameters(recurse=False):
            owners.setdefault(id(parameter), set()).add(None)
    parameters = dict(model.named_parameters())

    def layer_of(span: GridSpan) -> nn.Module | None:
        candidates = owners[id(parameters[span.name])]
        return next(iter(candidates)) if len(candidates) == 1 else None

    return [_Group(layer, tuple(spans)) for layer, spans in itertools.groupby(grid.spans, key=layer_of)]
