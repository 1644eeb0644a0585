"""Changes how a loaded model computes, without changing its parameters or, apart from rounding, its results.

A model gets its parameters first, in ``TunedModel``: the frozen ones in their format, then adapters and trained rows.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from gossamer.training.inner.fast_paths import FastLayer
from gossamer.training.models.definition.towers import decoder_layers
from gossamer.training.models.streaming.loading import stream_of

type Forward = Callable[..., Any]


@dataclass(slots=True)
class ModelChanges:
    """Set the fields, and call ``apply``. That can be repeated, whichever of them has changed."""

    model: nn.Module
    fused: Sequence[FastLayer] = ()
    compiler: Callable[[Forward], Forward] | None = None
    stored_layers: int | None = None
    """All but this many last layers store only their inputs, and recompute the rest for the backward pass."""

    def apply(self) -> None:
        """Apply the changes from the inside out: fused layers, compilation, and checkpointing or streaming."""
        for each in self.fused:
            each.install(self.model)
        if (stream := stream_of(self.model)) is not None and stream.streamed:
            return  # The stream calls the layers, uncompiled, and checkpoints them all.
        layers = decoder_layers(self.model)
        checkpointed = len(layers) - self.storing_layers
        for index, layer in enumerate(layers):
            forward: Forward = type(layer).forward
            forward = partial(self.compiler(forward) if self.compiler else forward, layer)
            is_checkpointed = index < checkpointed
            if is_checkpointed or self.compiler:
                layer.forward = partial(_checkpointed, forward) if is_checkpointed else forward

    @property
    def storing_layers(self) -> int:
        return len(decoder_layers(self.model)) if self.stored_layers is None else self.stored_layers


def _checkpointed(forward: Forward, *args: Any, **kwargs: Any) -> Any:
    """No model has dropout, and a graph could not restore the random state."""
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    return checkpoint(forward, *args, use_reentrant=False, preserve_rng_state=False, **kwargs)
