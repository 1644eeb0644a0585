"""Keeps large frozen embeddings in host memory. A pass needs only the rows of its tokens."""

import functools
from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.definition.towers import trainable_modules

VALUES_MIN = 1 << 28
"""A lookup makes the host wait for the device, which is not worth saving less than 512 MiB."""


class HostEmbedding(nn.Embedding):
    """Its ``weight`` is a placeholder, which gives the shape, the dtype and the device."""

    table: Tensor

    def forward(self, input: Tensor) -> Tensor:
        return F.embedding(input.cpu(), self.table).to(self.weight)


def lookup_tables(model: Any) -> list[nn.Embedding]:
    """Return the text decoder's large embeddings, except one that is also the output head."""
    decoder, head = (
        trainable_modules(model, freeze_towers=True),
        getattr(model.get_output_embeddings(), "weight", None),
    )
    return [
        each
        for each in model.modules()
        if each in decoder
        and is_lookup(each)
        and each.weight is not head
        and each.weight.numel() >= VALUES_MIN
    ]


def is_lookup(module: nn.Module) -> bool:
    """Return whether ``module`` only looks up rows, and possibly scales them."""
    is_scaled = isinstance(module, nn.Embedding) and hasattr(module, "embed_scale")
    return is_scaled or type(module) in (nn.Embedding, HostEmbedding)


def look_up_on_host(embedding: Any, table: Tensor) -> None:
    embedding.__class__, embedding.table = _host_class(embedding.__class__), table


def restore_weight(embedding: nn.Module) -> None:
    """Put the table on the device too, for a library that reads ``weight``."""
    if isinstance(embedding, HostEmbedding):
        embedding.weight.data = embedding.table.to(embedding.weight)


@functools.cache
def _host_class(base: Any) -> type:
    """A scaled embedding keeps its ``forward``, whose call of ``super`` then reaches ours."""
    return HostEmbedding if base is nn.Embedding else type(base.__name__, (base, HostEmbedding), {})
