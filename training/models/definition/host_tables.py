"""Keeps large frozen embeddings in host memory. A pass needs only the rows of its tokens."""

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.definition.towers import trainable_modules

VALUES_MIN = 1 << 28
"""A lookup takes the host's time, which is not worth saving less than 512 MiB."""


class HostEmbedding(nn.Embedding):
    """Its ``weight`` is a placeholder, which gives the shape, the dtype and the device."""

    table: Tensor
    given: tuple[Tensor, Tensor] | None = None
    """Tokens on the device, and their rows. For any others, the host has to wait for the device."""

    def forward(self, input: Tensor) -> Tensor:
        if self.given and self.given[0] is input:
            return self.given[1].to(self.weight.dtype)
        return F.embedding(input.cpu(), self.table).to(self.weight)


def host_tables(model: nn.Module) -> list[HostEmbedding]:
    return [each for each in model.modules() if isinstance(each, HostEmbedding)]


def rows_of(tables: Sequence[HostEmbedding], tokens: Tensor) -> tuple[Tensor, ...]:
    """Look up ``tokens``, which are on the host. A model replaces those that a smaller table lacks."""
    return tuple(F.embedding(tokens.clamp(max=len(each.table) - 1), each.table) for each in tables)


@contextlib.contextmanager
def given_rows(tables: Sequence[HostEmbedding], tokens: Tensor, rows: Sequence[Tensor]) -> Iterator[None]:
    """In the block, ``tables`` answer ``tokens`` with ``rows``, if there are any."""
    for table, own in zip(tables, rows, strict=False):
        table.given = tokens, own
    try:
        yield
    finally:
        for table in tables:
            table.given = None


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
