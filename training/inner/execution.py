"""How a model is run where memory is short: a batch in pieces, and activations computed twice.

Owns both ways; when they are used is decided in ``training.inner.memory_plan``. Neither changes what is learned,
but for rounding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from gossamer.training.data.windows import NOT_LEARNED, Batch
from gossamer.training.models.packed_inputs import PackedInputs


def in_pieces(batch: Batch, rows: int | None) -> Iterator[Batch]:
    """``batch`` as batches of at most ``rows`` rows; None: as it is."""
    inputs, targets = batch
    packed = isinstance(inputs, PackedInputs)
    count = len(inputs.tokens if packed else inputs)
    if rows is None or count <= rows:
        yield batch
    elif packed and inputs.places is not None:
        yield from _pieces_with_places(inputs, targets, rows)
    else:
        for start in range(0, count, rows):
            part = slice(start, start + rows)
            yield _rows_of(inputs, part) if packed else inputs[part], targets[part]


def _pieces_with_places(inputs: PackedInputs, targets: torch.Tensor, rows: int) -> Iterator[Batch]:
    """Targets are those of the places, which ascend."""
    assert inputs.places is not None
    count, length = inputs.tokens.shape
    starts = range(0, count, rows)
    firsts = torch.tensor([start * length for start in starts], device=inputs.places.device)
    bounds = [*torch.searchsorted(inputs.places, firsts).tolist(), len(inputs.places)]
    for index, start in enumerate(starts):
        learned = slice(bounds[index], bounds[index + 1])
        if learned.start < learned.stop:
            piece = _rows_of(inputs, slice(start, start + rows))
            yield piece._replace(places=inputs.places[learned] - start * length), targets[learned]


def _rows_of(inputs: PackedInputs, rows: slice) -> PackedInputs:
    positions = None if inputs.positions is None else inputs.positions[rows]
    return PackedInputs(inputs.tokens[rows], positions)


def in_one_shape(batch: Batch) -> Batch:
    """``batch`` with a target for every token: a compiled model is compiled anew for each number of targets."""
    inputs, targets = batch
    if not isinstance(inputs, PackedInputs) or inputs.places is None:
        return batch
    everywhere = targets.new_full((inputs.tokens.numel(),), NOT_LEARNED)
    everywhere[inputs.places] = targets
    return inputs._replace(places=None), everywhere.view_as(inputs.tokens)


def checkpoint_layers(model: nn.Module) -> None:
    """Let each layer of ``model`` keep its inputs alone, and compute the rest again on the way back."""
    lists = (module for module in model.modules() if isinstance(module, nn.ModuleList))
    layers = max(lists, key=lambda layers: sum(parameter.numel() for parameter in layers.parameters()))
    for layer in layers:
        layer.forward = partial(_checkpointed, layer.forward)


def _checkpointed(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    return checkpoint(forward, *args, use_reentrant=False, **kwargs)
