"""Reads a model's frozen parameters from its checkpoint on demand, in the form in which the model uses them.

Tensors in MXFP4 and FP8 are an exception. They are read, kept in RAM and uploaded as they are stored, and dequantized
on the device.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.definition import towers
from gossamer.training.models.definition.host_tables import lookup_tables
from gossamer.training.models.formats.checkpoint import Checkpoint, LazyTensor, PackedTensor
from gossamer.training.models.formats.dequantization import dequantizes_on
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.weight_files import StoredTensor
from gossamer.training.models.formats.weight_format import WeightFormat, is_stored_as
from gossamer.training.models.loading.checkpoint_keys import Renamed, Source, sources_of

type Weights = dict[nn.Parameter, Tensor]
"""Values for parameters. The keys stay valid when adapters rename the parameters or the modules are copied."""

type Allocate = Callable[[Sequence[nn.Parameter]], Weights]
"""Returns contiguous CPU tensors with the parameters' shapes and dtypes."""

UNQUANTIZED_LAYERS = ("dt_proj",)
"""Mamba multiplies with the weights of these linear layers directly."""


class BaseReader:
    """Call ``attach`` before ``read``, which any thread may then call. All methods raise PretrainedError."""

    def __init__(self, config: str, files: Sequence[Path]) -> None:
        self.checkpoint = Checkpoint(files)
        self._skeleton = huggingface.skeleton_of(config)
        self.layers_path = towers.decoder_layers_path(self._skeleton)
        self._parameters: dict[str, nn.Parameter] = {}
        self._names: dict[nn.Parameter, str] = {}
        self._quantized: dict[str, FrozenLinear] = {}
        self._quantizing_device = torch.device("cpu")
        self.unpacks_on_host = False
        """True if the checkpoint has packed tensors, but the device cannot dequantize them."""
        self._packed: dict[Source, dict[str, tuple[PackedTensor, list[nn.Parameter]]]] = {}
        """The packed tensors of sources by their keys, with parameters on ``meta`` that stand for their parts."""

    @cached_property
    def _sources(self) -> dict[str, Source]:
        """The sources of the parameters that can be read on their own, which tied ones cannot."""
        parameters = dict(self._skeleton.named_parameters(remove_duplicate=False))
        uses = Counter(parameters.values())
        return {
            name: source
            for source in sources_of(self._skeleton, self.checkpoint.tensors)
            if all(name in parameters and uses[parameters[name]] == 1 for name in source.names)
            for name in source.names
        }

    def spared_parameters(self) -> set[str]:
        """Return the names of the parameters that a GPU need not hold: lookup tables, and the weights of towers."""
        model = self._skeleton
        spared = {table.weight for table in lookup_tables(model)} | towers.unused_parameters(model)
        return {name for name, each in model.named_parameters() if each in spared}

    def deferred_keys(self, names: Collection[str]) -> set[str]:
        """Return the checkpoint keys of the decoder layers and of the parameters ``names``."""
        return {
            key
            for name, source in self._sources.items()
            if name.startswith(f"{self.layers_path}.") or name in names
            for key in source.keys
        }

    def layer_formats(self, kind: type[WeightFormat]) -> dict[str, WeightFormat]:
        """Return the formats of the layers to hold as ``kind``, by their paths.

        A checkpoint that is stored that way keeps its own parameters of the format, and its own choice of layers.
        """
        kind.require()
        stored = {
            key: each.format for key, each in self.checkpoint.tensors.items() if is_stored_as(each, kind)
        }
        formats: dict[str, WeightFormat] = {}
        for path, layer in lora.linear_layers(self._skeleton):
            source = self._sources.get(f"{path}.weight")
            has_own_forward = isinstance(layer, nn.Linear) and type(layer) is not nn.Linear
            if source is None or has_own_forward or path.endswith(UNQUANTIZED_LAYERS):
                continue
            if not stored:
                formats[path] = FrozenLinear.replacing(layer, kind).format
            elif isinstance(source, Renamed) and source.keys[0] in stored:
                formats[path] = stored[source.keys[0]]
        return formats

    def attach(self, model: nn.Module, device: torch.device) -> None:
        """Read for ``model``, which has no adapters yet."""
        self._parameters = dict(model.named_parameters())
        self._names = {parameter: name for name, parameter in self._parameters.items()}
        for path, layer in model.named_modules():
            if isinstance(layer, FrozenLinear):
                self._quantized[f"{path}.weight"] = layer
                self._names |= {getattr(layer, part): f"{path}.weight" for part in layer.part_names}
        if device.type == "cuda":
            self._quantizing_device = device
        stored = self.checkpoint.tensors
        packed = {key: each for key, each in stored.items() if isinstance(each, PackedTensor)}
        self.unpacks_on_host = bool(packed) and not dequantizes_on(device)
        if packed and not self.unpacks_on_host:
            self._packed = {
                source: {key: (packed[key], list(map(_key_for, packed[key].parts))) for key in source.keys}
                for source in dict.fromkeys(self._sources.values())
                if packed.keys() >= set(source.keys) and self._quantized.keys().isdisjoint(source.names)
            }

    @property
    def is_quantized(self) -> bool:
        return bool(self._quantized)

    @contextmanager
    def as_exported(self, *, is_rounded: bool) -> Iterator[None]:
        """Meanwhile, quantized layers multiply with their decoded weights, or read their original ones for every call.

        Copies of the model are not affected. Such blocks may be nested.
        """
        outer = {layer: layer.forward for layer in self._quantized.values() if "forward" in vars(layer)}
        for name, layer in self._quantized.items():
            vars(layer)["forward"] = partial(self._exported_forward, None if is_rounded else name, layer)
        try:
            yield
        finally:
            for layer in self._quantized.values():
                del vars(layer)["forward"]
            for layer, forward in outer.items():
                vars(layer)["forward"] = forward

    def give_originals(self, copy: nn.Module) -> None:
        """Make the quantized layers of a ``copy`` of the model read their original weights for every call."""
        for name in self._quantized:
            layer = copy.get_submodule(name.removesuffix(".weight"))
            layer = getattr(layer, "base_layer", layer)
            vars(layer)["forward"] = partial(self._exported_forward, name, layer)

    def _exported_forward(self, name: str | None, layer: Any, inputs: Tensor) -> Tensor:
        weight = self._sources[name].loaded(self.checkpoint.tensors)[name][...] if name else None
        outputs: Tensor = layer.forward_with(weight, inputs)
        return outputs

    def roundings(self, kind: type[WeightFormat]) -> dict[str, Callable[[Tensor], Tensor]]:
        """Return the function that rounds each weight that is held as ``kind``, by its name."""
        return {
            f"{path}.weight": FrozenLinear(self._skeleton.get_submodule(path), weight_format).rounded
            for path, weight_format in self.layer_formats(kind).items()
        }

    def readable_parameters(self, module: nn.Module) -> list[nn.Parameter]:
        return [each for each in module.parameters() if self._names.get(each) in self._sources]

    def read(self, parameters: Sequence[nn.Parameter], allocate: Allocate | None = None) -> Weights:
        """Return the values of ``parameters`` in host memory, which is newly allocated by default.

        Pass them to ``unpack`` once they are on the device.
        """
        sources = {each: self._sources[self._names[each]] for each in parameters}
        keys = [each for each, source in sources.items() if source not in self._packed]
        for source in dict.fromkeys(sources.values()):
            keys += [part for _, parts in self._packed.get(source, {}).values() for part in parts]
        weights = (allocate or _allocate)(keys)
        for source in dict.fromkeys(sources.values()):
            for parameter, value in self._values(source):
                if (destination := weights.get(parameter)) is None:
                    continue
                if isinstance(value, StoredTensor) and value.dtype == destination.dtype:
                    value.read_into(destination)
                else:
                    destination.copy_(value[...])
        return weights

    def unpack(self, weights: Weights) -> Weights:
        """Replace the parts of packed tensors in ``weights`` with the values of their parameters."""
        unpacked = dict(weights)
        for source, tensors in self._packed.items():
            if next(iter(tensors.values()))[1][0] not in weights:
                continue
            # Weights that an evaluation unpacks may be used for training next.
            with torch.inference_mode(False):
                stored: Any = {
                    key: tensor.dequantize(*map(unpacked.pop, parts))
                    for key, (tensor, parts) in tensors.items()
                }
                for name, values in source.loaded(stored).items():
                    parameter = self._parameters[name]
                    unpacked[parameter] = values[...].to(parameter.dtype).contiguous()
        return unpacked

    def _values(self, source: Source) -> Iterator[tuple[nn.Parameter, LazyTensor | Tensor]]:
        if source in self._packed:
            for tensor, keys in self._packed[source].values():
                yield from zip(keys, tensor.parts, strict=True)
            return
        for name, value in source.loaded(self.checkpoint.tensors).items():
            if (layer := self._quantized.get(name)) is None:
                yield self._parameters[name], value
                continue
            parts: Mapping[str, LazyTensor | Tensor]
            if is_stored_as(value, type(layer.format)):
                parts = value.parts
            else:
                parts = layer.encode(value[...].to(self._quantizing_device))
            for part, values in parts.items():
                yield self._parameters[f"{name.removesuffix('weight')}{part}"], values


def _key_for(part: StoredTensor) -> nn.Parameter:
    return nn.Parameter(torch.empty(part.shape, dtype=part.dtype, device="meta"), requires_grad=False)


def _allocate(parameters: Sequence[nn.Parameter]) -> Weights:
    return {each: torch.empty(each.shape, dtype=each.dtype, device="cpu") for each in parameters}
