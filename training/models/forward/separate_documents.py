"""Gives each document of packed rows a row of its own, for layers that carry a state along the sequence.

If only a model's recurrent layers need that, the rest stays packed, and a micro-batch takes one pass through the model.
A GPU would otherwise wait for the host to launch the kernels of several passes.
"""

import inspect
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossamer.training.devices.allocator import shape_multiple

RECURRENT_LAYERS = ("GatedDeltaNet", "ShortConv")
"""Name endings of the classes that map hidden states to hidden states, and get the model's keyword arguments."""

MODEL_FILL_MIN, LAYER_FILL_MIN = 0.75, 0.5
"""Documents share a call of the model, or of a layer, as long as they fill this fraction of their padded rows."""


class Group(NamedTuple):
    sources: Tensor
    """Indices (documents, length) into the flattened packed rows."""
    wanted: Tensor
    """Indices into the flattened ``sources``."""


class SeparateDocuments:
    def __init__(self, positions_BT: Tensor, wanted: Tensor | None, fill_min: float) -> None:
        """``wanted`` indexes the flattened tokens whose results are needed, by default all. It must not be empty."""
        device = positions_BT.device
        wanted = torch.arange(positions_BT.numel()) if wanted is None else wanted.cpu()
        found = list(_groups(positions_BT.cpu(), wanted, shape_multiple(device), fill_min))
        self.groups = [Group(sources.to(device), indices.to(device)) for sources, indices, _ in found]
        self._order = torch.cat([places for _, _, places in found]).argsort().to(device)

    def joined(self, parts: list[Tensor]) -> Tensor:
        """Put the groups' results in the order of ``wanted``. This empties ``parts``, which may be large."""
        if len(parts) == 1:
            return parts.pop()
        values = torch.cat(parts)
        parts.clear()
        return values.index_select(0, self._order)


def can_separate(layer: nn.Module) -> bool:
    kind = type(layer)
    return kind.__name__.endswith(RECURRENT_LAYERS) and {"hidden_states", "kwargs"} <= set(
        inspect.signature(kind.forward).parameters
    )


def separate_in_layers(model: nn.Module) -> bool:
    """Let the recurrent layers take the argument ``separate_documents``. Return whether there are any."""
    layers = list(filter(can_separate, model.modules()))
    for layer in layers:
        layer.forward = partial(_layer_forward, layer)
    return bool(layers)


def _layer_forward(
    layer: nn.Module,
    hidden_states: Tensor,
    *args: Any,
    separate_documents: SeparateDocuments | None = None,
    **options: Any,
) -> Any:
    if separate_documents is None:
        return type(layer).forward(layer, hidden_states, *args, **options)
    parts = []
    for sources, wanted in separate_documents.groups:
        rows = hidden_states.flatten(0, 1).index_select(0, sources.flatten()).view(*sources.shape, -1)
        parts.append(type(layer).forward(layer, rows, *args, **options).flatten(0, 1).index_select(0, wanted))
    return separate_documents.joined(parts).view_as(hidden_states)


def _groups(
    positions_BT: Tensor, wanted: Tensor, multiple: int, fill_min: float
) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Group the documents that contain ``wanted`` tokens by length. Yield each ``Group``, and its places in ``wanted``.

    Rows are padded to a multiple of ``multiple`` with the tokens that follow, which a causal model cannot see.
    """
    total = positions_BT.numel()
    is_start = positions_BT == 0
    is_start[:, 0] = True
    starts = is_start.flatten().nonzero()[:, 0]
    lengths = starts.diff(append=torch.tensor([total]))
    document = torch.searchsorted(starts, wanted, right=True) - 1
    left = torch.unique(document)
    left = left[lengths[left].argsort(descending=True, stable=True)]
    while len(left):
        longest = int(lengths[left[0]])
        count = int(((lengths[left] - fill_min * longest).cumsum(0) >= 0).sum())
        group, left = left[:count].sort().values, left[count:]
        longest = min(longest + -longest % multiple, positions_BT.shape[1])
        places = torch.isin(document, group).nonzero()[:, 0]
        rows = torch.searchsorted(group, document[places])
        sources = (starts[group, None] + torch.arange(longest)).clamp(max=total - 1)
        yield sources, rows * longest + wanted[places] - starts[document[places]], places
