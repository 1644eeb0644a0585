"""The position of each parameter in a model's flat weight vector, and the vector's division into fragments.

All nodes of a run use this canonical order. Fragments are stored back to back, so each is one contiguous
slice that can be read, sent, mixed and written as a unit. With S fragments, layer l belongs to fragment l mod
S, so that each fragment spans the model's whole depth (Streaming DiLoCo, arXiv 2501.18512, section 3.1). The
remaining tensors are assigned, largest first, to the currently smallest fragment. Tied tensors appear once;
frozen tensors are omitted. The buffers of a user's model form a last fragment of their own.
"""

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import torch
from blake3 import blake3
from torch import Tensor, nn

from gossamer.training.spec.tensor_table import Kind, TensorEntry

_LAYER = re.compile(r"^blocks\.(\d+)\.")
_NORMS = (nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, nn.modules.batchnorm._BatchNorm)


@dataclass(frozen=True, slots=True)
class TensorSpan:
    name: str
    start: int
    stop: int
    shape: tuple[int, ...]
    kind: Kind


@dataclass(frozen=True, slots=True)
class ParameterLayout:
    """A model's tensors in flat-vector order (``spans``). Fragment f starts at element ``bounds[f]``."""

    spans: tuple[TensorSpan, ...]
    bounds: tuple[int, ...]

    @classmethod
    def of(cls, model: nn.Module, fragments: int) -> ParameterLayout:
        """Lay out ``model``. ``fragments`` must not exceed the number of layers."""
        owned: list[list[tuple[str, Tensor, Kind]]] = [[] for _ in range(fragments)]
        rest = []
        for name, parameter, kind in _named_kinds(model):
            if layer := _LAYER.match(name):
                owned[int(layer.group(1)) % fragments].append((name, parameter, kind))
            else:
                rest.append((name, parameter, kind))
        for item in sorted(rest, key=lambda item: (-item[1].numel(), item[0])):
            min(owned, key=lambda items: sum(parameter.numel() for _, parameter, _ in items)).append(item)
        spans, bounds = [], [0]
        for items in owned:
            spans += list(_spans_of(items, start=bounds[-1]))
            bounds.append(spans[-1].stop)
        return cls(tuple(spans), tuple(bounds))

    @classmethod
    def of_table(cls, entries: Sequence[TensorEntry]) -> ParameterLayout:
        """Lay out tensors in the given order, in which buffers must come last."""
        ends = [0, *accumulate(entry.size for entry in entries)]
        spans = tuple(
            TensorSpan(entry.name, start, stop, entry.shape, entry.kind)
            for entry, (start, stop) in zip(entries, pairwise(ends), strict=True)
        )
        buffers = [span.start for span in spans if span.kind == "buffer"]
        return cls(spans, (0, *buffers[:1], ends[-1]))

    @property
    def has_buffers(self) -> bool:
        return self.spans[-1].kind == "buffer"

    @property
    def total(self) -> int:
        return self.bounds[-1]

    @property
    def fragments(self) -> int:
        return len(self.bounds) - 1

    @property
    def digest(self) -> bytes:
        """BLAKE3 hash of the layout. Two flat vectors are compatible exactly if their digests are equal."""
        rows = [f"{span.name} {span.start} {span.stop} {span.shape} {span.kind}" for span in self.spans]
        return blake3("\n".join([*rows, str(self.bounds)]).encode()).digest()

    def fragment_slice(self, fragment: int) -> slice:
        return slice(self.bounds[fragment], self.bounds[fragment + 1])

    def fragment_size(self, fragment: int) -> int:
        return self.bounds[fragment + 1] - self.bounds[fragment]

    def fragment_spans(self, fragment: int) -> tuple[TensorSpan, ...]:
        """Return the tensors of ``fragment``, with offsets relative to its start."""
        start, stop = self.bounds[fragment], self.bounds[fragment + 1]
        return tuple(
            TensorSpan(span.name, span.start - start, span.stop - start, span.shape, span.kind)
            for span in self.spans
            if start <= span.start < stop
        )

    def cut(self, values: Tensor, fragment: int) -> Tensor:
        """Return a view of one fragment of a flat vector."""
        return values[self.fragment_slice(fragment)]

    def join(self, parts: Sequence[Tensor]) -> Tensor:
        """Concatenate all fragments into a new flat vector. Raises ValueError if a size or the count is wrong."""
        for fragment, part in enumerate(parts):
            if part.shape != (self.fragment_size(fragment),):
                raise ValueError(f"fragment {fragment} has shape {tuple(part.shape)}")
        if len(parts) != self.fragments:
            raise ValueError(f"{len(parts)} fragments, the model has {self.fragments}")
        return torch.cat(list(parts))

    def views(self, values: Tensor) -> dict[str, Tensor]:
        """Return shaped views into a flat vector, by parameter name."""
        return {span.name: values[span.start : span.stop].view(span.shape) for span in self.spans}


def _named_kinds(model: nn.Module) -> Iterator[tuple[str, Tensor, Kind]]:
    for name, parameter in model.named_parameters():  # yields tied tensors once
        if parameter.requires_grad:
            module = model.get_submodule(name.rpartition(".")[0])
            yield name, parameter, kind_of(module, parameter)


def kind_of(module: nn.Module, parameter: Tensor) -> Kind:
    if parameter.numel() == 1:
        return "scalar"
    if isinstance(module, _NORMS):
        return "norm"
    if isinstance(module, nn.Embedding):
        return "embedding"
    return "bias" if parameter.dim() == 1 else "weight"


def _spans_of(items: Iterable[tuple[str, Tensor, Kind]], *, start: int) -> Iterator[TensorSpan]:
    for name, parameter, kind in items:
        stop = start + math.prod(parameter.shape)
        yield TensorSpan(name, start, stop, tuple(parameter.shape), kind)
        start = stop
