"""Loads a frozen base model: resident or streamed, in a floating-point format or a quantized one."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossamer.training.devices.agreement import wrong_results
from gossamer.training.models.definition.host_tables import look_up_on_host, lookup_tables
from gossamer.training.models.definition.towers import unused_parameters
from gossamer.training.models.formats.format_check import works_on
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import FORMATS, BaseDtype, label_of, plain_dtype
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.streaming.base_reader import BaseReader
from gossamer.training.models.streaming.layer_stream import LayerStream, Streaming, placeholder
from gossamer.training.models.streaming.transfer import upload


@dataclass(frozen=True, slots=True)
class FrozenBase:
    """How a member holds the frozen base model."""

    dtype: BaseDtype = "fp32"
    streaming: Streaming | None = None


RESIDENT_FP32 = FrozenBase()


def load_frozen(config: str, files: Sequence[Path], base: FrozenBase, device: torch.device) -> Any:
    """Return the model, with its ``LayerStream`` as the attribute ``layer_stream``. Raises GossamerError.

    Layers are quantized one at a time, as they are read.
    """
    kind, dtype = FORMATS.get(base.dtype), plain_dtype(base.dtype, device.type)
    if kind and not works_on(base.dtype, device):
        raise wrong_results(device, f"products in {label_of(base.dtype)}", "they failed their self-test")
    reader = BaseReader(config, files)
    spared = set() if device.type == "cpu" else reader.spared_parameters()
    if base.streaming is None and not kind and not spared:
        model = pretrained_weights.load(config, files, dtype=dtype, device=device)
        model.requires_grad_(False)
        reader.attach(model, device)
        model.layer_stream = LayerStream(model, reader, device)
        return model
    formats = reader.layer_formats(kind) if kind else {}
    model = pretrained_weights.load(
        config,
        files,
        dtype=dtype,
        deferred=reader.deferred_keys(spared | {f"{path}.weight" for path in formats}),
    )
    model.requires_grad_(False)
    for path, weight_format in formats.items():
        model.set_submodule(path, FrozenLinear(model.get_submodule(path), weight_format))
    deferred = _move_with_placeholders(model, device)
    reader.attach(model, device)
    model.layer_stream = stream = LayerStream(model, reader, device)
    in_layers = {parameter for layer in stream.layers for parameter in layer.parameters()}
    others = [parameter for parameter in deferred if parameter not in in_layers]
    if spared:
        others = _spare_device(model, reader, others)
    for parameter, values in reader.unpack(upload(reader.read(others), device)).items():
        parameter.data = values
    stream.load(base.streaming)
    return model


def stream_of(model: nn.Module) -> LayerStream | None:
    """Return the stream of a model from ``load_frozen``, or None for any other model."""
    stream: LayerStream | None = getattr(model, "layer_stream", None)
    return stream


def _spare_device(model: Any, reader: BaseReader, unread: Sequence[nn.Parameter]) -> list[nn.Parameter]:
    """Read lookup tables into host memory, and leave towers unread. Return the rest of the ``unread`` parameters."""
    left = set(unread) - unused_parameters(model)
    for table in lookup_tables(model):
        if (weight := table.get_parameter("weight")) in left:
            look_up_on_host(table, reader.read([weight])[weight])
            left.remove(weight)
    return [each for each in unread if each in left]


def _move_with_placeholders(model: nn.Module, device: torch.device) -> list[nn.Parameter]:
    """Move ``model`` to ``device``. Return the placeholders that replace its parameters on ``meta``."""
    moved = {
        each: nn.Parameter(
            placeholder(each, device) if each.is_meta else each.to(device), requires_grad=False
        )
        for each in model.parameters()
    }
    for module in model.modules():
        module._parameters.update(
            {name: moved[each] for name, each in module._parameters.items() if each is not None}
        )
        module._buffers.update(
            {name: each.to(device) for name, each in module._buffers.items() if each is not None}
        )
    return [new for old, new in moved.items() if old.is_meta]
