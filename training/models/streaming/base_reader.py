"""Reads a model's frozen parameters from its checkpoint on demand, in the form in which the model uses them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from gossamer.training.models import four_bit, huggingface, lora, towers
from gossamer.training.models.checkpoint import Checkpoint, LazyTensor
from gossamer.training.models.checkpoint_keys import Renamed, Source, sources_of
from gossamer.training.models.four_bit import FourBitFormat, Linear4bit, StoredFourBit
from gossamer.training.models.weight_files import StoredTensor

Weights: TypeAlias = dict[nn.Parameter, Tensor]
"""Values for parameters. The keys stay valid when adapters rename the parameters or the modules are copied."""

Allocate: TypeAlias = Callable[[Sequence[nn.Parameter]], Weights]
"""Returns contiguous CPU tensors with the parameters' shapes and dtypes."""

UNQUANTIZED_LAYERS = ("dt_proj",)
"""Mamba multiplies with the weights of these linear layers directly."""


class BaseReader:
    """Call ``attach`` before ``read``, which any thread may then call. All methods raise PretrainedError."""

    def __init__(self, config: str, files: Sequence[Path]) -> None:
        self.checkpoint = Checkpoint(files)
        self._skeleton = huggingface.build(config, torch.device("meta"))
        self.layers_path = decoder_layers_path(self._skeleton)
        self._parameters: dict[str, nn.Parameter] = {}
        self._names: dict[nn.Parameter, str] = {}
        self._four_bit: dict[str, Linear4bit] = {}
        self._quantizing_device = torch.device("cpu")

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

    def deferred_keys(self, four_bit_layers: Collection[str]) -> set[str]:
        """Return the checkpoint keys of the decoder layers and of ``four_bit_layers``."""
        return {
            key
            for name, source in self._sources.items()
            if name.startswith(f"{self.layers_path}.") or name.removesuffix(".weight") in four_bit_layers
            for key in source.keys
        }

    def four_bit_layers(self) -> dict[str, FourBitFormat | None]:
        """Return the paths of the layers to hold in 4 bits, with their formats if the checkpoint is quantized."""
        four_bit.library()
        stored = self.checkpoint.tensors
        is_quantized = any(isinstance(tensor, StoredFourBit) for tensor in stored.values())
        formats: dict[str, FourBitFormat | None] = {}
        for path, layer in lora.linear_layers(self._skeleton):
            source = self._sources.get(f"{path}.weight")
            has_own_forward = isinstance(layer, nn.Linear) and type(layer) is not nn.Linear
            if source is None or has_own_forward or path.endswith(UNQUANTIZED_LAYERS):
                continue
            if not is_quantized:
                formats[path] = None
            elif isinstance(source, Renamed) and isinstance(tensor := stored[source.keys[0]], StoredFourBit):
                formats[path] = tensor.format
        return formats

    def attach(self, model: nn.Module, device: torch.device) -> None:
        """Read for ``model``, which has no adapters yet."""
        self._parameters = dict(model.named_parameters())
        self._names = {parameter: name for name, parameter in self._parameters.items()}
        for path, layer in model.named_modules():
            if isinstance(layer, Linear4bit):
                self._four_bit[f"{path}.weight"] = layer
                self._names |= {getattr(layer, part): f"{path}.weight" for part in layer.part_names}
        if device.type == "cuda":
            self._quantizing_device = device

    def readable_parameters(self, module: nn.Module) -> list[nn.Parameter]:
        return [each for each in module.parameters() if self._names.get(each) in self._sources]

    def read(self, parameters: Sequence[nn.Parameter], allocate: Allocate | None = None) -> Weights:
        """Return the values of ``parameters`` in host memory, which is newly allocated by default."""
        weights = (allocate or _allocate)(parameters)
        for source in dict.fromkeys(self._sources[self._names[each]] for each in parameters):
            for parameter, value in self._values(source):
                if (destination := weights.get(parameter)) is None:
                    continue
                if isinstance(value, StoredTensor) and value.dtype == destination.dtype:
                    value.read_into(destination)
                else:
                    destination.copy_(value[...])
        return weights

    def _values(self, source: Source) -> Iterator[tuple[nn.Parameter, LazyTensor | Tensor]]:
        for name, value in source.loaded(self.checkpoint.tensors).items():
            if (layer := self._four_bit.get(name)) is None:
                yield self._parameters[name], value
                continue
            parts: Mapping[str, LazyTensor | Tensor]
            if isinstance(value, StoredFourBit):
                parts = value.parts
            else:
                parts = layer.quantize(value[...].to(self._quantizing_device, torch.bfloat16))
            for part, values in parts.items():
                yield self._parameters[f"{name.removesuffix('weight')}{part}"], values


def _allocate(parameters: Sequence[nn.Parameter]) -> Weights:
    return {each: torch.empty(each.shape, dtype=each.dtype, device="cpu") for each in parameters}


def decoder_layers_path(model: Any) -> str | None:
    """Return the path of the text decoder's largest list of modules."""
    decoder = set((model.get_decoder() if towers.is_multimodal(model) else model).modules())
    sizes = {
        path: sum(parameter.numel() for parameter in module.parameters())
        for path, module in model.named_modules()
        if isinstance(module, nn.ModuleList) and module in decoder
    }
    return max(sizes, key=lambda path: sizes[path], default=None)
