"""Gives each decoder layer its frozen weights for the duration of a call.

The parameters of a streamed layer are placeholders, which have the right shape, dtype and device but occupy one
element. Adapters, buffers and everything outside the decoder layers are not streamed. A model behaves as usual:
each call makes one pass over the weights, and so does its backward pass. With ``shared_pass``, micro-batches share
these passes.
"""

import contextlib
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, repeat
from typing import Any, Literal

import psutil
import structlog
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from gossamer.training.devices.capabilities import free_in_cgroups, is_integrated
from gossamer.training.models.formats.weight_files import RESTORE_BASE
from gossamer.training.models.streaming.base_reader import BaseReader, Weights
from gossamer.training.models.streaming.transfer import BufferPool, Prefetcher, upload

type Interceptor = Callable[[int, tuple[Any, ...], dict[str, Any]], Any]
"""Is called in place of a layer, with its index and its arguments."""

EVICTED_SHARE = 1 / 8
"""After running out of memory, this fraction of the resident layers is streamed too."""
FIRST_EVICTED_MIN = 4
"""Streaming needs memory for two layers, and its self-test for three."""
HOST_RESERVE_BYTES = 2 << 30
"""An evicted layer is kept in host memory only if this much stays free."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Streaming:
    source: Literal["ram", "disk"]
    resident_layers: int = 0


class LayerStream:
    """The decoder layers of a frozen model. While all are resident, the model is not altered.

    Only the thread that trains may use it. Other threads run a copy of the model that ``serve_copy`` has prepared.
    """

    def __init__(self, model: nn.Module, reader: BaseReader, device: torch.device) -> None:
        self.reader = reader
        self.device = device
        self.layers = self._layers_of(model)
        self.streamed: list[int] = []
        """The indices of the layers that are not resident, in ascending order."""
        self._parameters: dict[int, list[nn.Parameter]] = {}
        self._in_ram: dict[int, Weights] = {}
        self._evicts_to_ram = device.type not in ("cpu", "mps") and not is_integrated(device)
        self._eviction = threading.Lock()
        self._resident_copies = weakref.WeakSet[nn.Module]()
        self._pool = BufferPool(device)
        self.prefetcher = Prefetcher(self._read, reader.unpack, device)
        self._interceptor: Interceptor | None = None
        self._has_reported_missing_file = False

    def load(self, streaming: Streaming | None) -> None:
        """Read the layers of a model that has placeholders for all of them. Raises PretrainedError."""
        count = 0 if streaming is None else len(self.layers) - streaming.resident_layers
        streamed = _evenly_spaced(range(len(self.layers)), count)
        for index in range(len(self.layers)):
            if index not in streamed:
                for parameter, values in self.fresh_weights(index).items():
                    parameter.data = values
            elif streaming is not None and streaming.source == "ram":
                parameters = self._parameters_of(index)
                # The plan counts on packed layers, but a failed self-test leaves them in 16 bits.
                if not self.reader.unpacks_on_host or _fits_in_host_memory(parameters):
                    self._in_ram[index] = self.reader.read(parameters, self._pool.allocate_lasting)
        if streaming is not None and streaming.source == "disk":
            self._evicts_to_ram = False
        self._add_streamed(streamed)

    def stream_more_layers(self) -> bool:
        """Free the memory of some resident layers. Returns False if there are none."""
        resident = [index for index in range(len(self.layers)) if index not in self.streamed]
        count = max(math.ceil(EVICTED_SHARE * len(resident)), 1 if self.streamed else FIRST_EVICTED_MIN)
        for index in _evenly_spaced(resident, count):
            parameters = self._parameters_of(index)
            with self._eviction:
                if self._evicts_to_ram and _fits_in_host_memory(parameters):
                    copies = self._pool.allocate_lasting(parameters)
                    self._in_ram[index] = {each: copies[each].copy_(each.detach()) for each in parameters}
                placeholders = _placeholders(parameters, self.device)
                for parameter in parameters:
                    parameter.data = placeholders[parameter]
                self._add_streamed([index])
        return bool(resident)

    def release_buffers(self) -> None:
        self.prefetcher.clear()
        self._pool.clear()

    def check_files(self) -> None:
        """Raise PretrainedError if a file that the model still reads has changed, and warn if one is gone."""
        if self.device.type != "cpu" and len(self.streamed) == len(self._in_ram):
            return  # On a CPU, resident weights may be mapped from the files.
        for file in self.reader.checkpoint.files:
            file.check_unchanged()
            if not self._has_reported_missing_file and not file.is_at_path():
                self._has_reported_missing_file = True
                log.warning(
                    "a file of the base model was deleted or replaced: training continues with the original, which"
                    " is still open, but a merged export needs the file",
                    file=str(file.path.resolve()),
                    fix=f"put it back    or {RESTORE_BASE}",
                )

    @contextlib.contextmanager
    def on_device(self, index: int, *, is_backward: bool = False) -> Iterator[None]:
        """Give a layer its weights in this block, and prefetch those of the next one in the direction of the pass."""
        if index not in self.streamed:
            yield
            return
        position = self.streamed.index(index)
        earlier, later = self.streamed[:position][::-1], self.streamed[position + 1 :]
        # The last layer is followed by a pass in the opposite direction or, without gradients, by the first layer.
        upcoming = (
            earlier + later
            if is_backward
            else later + (earlier if torch.is_grad_enabled() else earlier[::-1])
        )
        with using_weights(self.layers[index], self.prefetcher.get(index, next(iter(upcoming), None))):
            yield

    def run_layer(self, index: int, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run a layer that has its weights."""
        layer = self.layers[index]
        return type(layer).forward(layer, *args, **kwargs)

    def fresh_weights(self, index: int) -> Weights:
        """Read a layer's weights from the checkpoint to the device, without shared buffers or prefetching."""
        return self.reader.unpack(upload(self.reader.read(self._parameters_of(index)), self.device))

    @contextlib.contextmanager
    def intercepting(self, interceptor: Interceptor) -> Iterator[None]:
        self._interceptor = interceptor
        try:
            yield
        finally:
            self._interceptor = None

    def serve_copy(self, model: nn.Module) -> None:
        """Keep a copy of the model's modules usable for inference. On a CPU, any thread may then run it."""
        with self._eviction:
            if self.streamed:
                self._stream_copy(model)
            elif self.device.type != "cpu":
                self._resident_copies.add(model)
            else:  # It keeps its weights, which an eviction could otherwise take in the middle of a product.
                for module in model.modules():
                    own = module._parameters.items()
                    module._parameters |= {
                        name: nn.Parameter(each, False) for name, each in own if each is not None
                    }

    def _stream_copy(self, model: nn.Module) -> None:
        for index, layer in enumerate(self._layers_of(model)):
            layer.forward = partial(self._call_copy, index, weakref.ref(layer))

    def _call_copy(self, index: int, reference: weakref.ref[nn.Module], *args: Any, **kwargs: Any) -> Any:
        layer = reference()
        assert layer is not None
        with self._eviction:
            is_resident = index not in self.streamed
            weights = {each: each.detach() for each in layer.parameters()} if is_resident else {}
        if not is_resident:
            weights = self.reader.unpack(upload(self._read(index), self.device))
        with using_weights(layer, weights):
            return type(layer).forward(layer, *args, **kwargs)

    def _call(self, index: int, *args: Any, **kwargs: Any) -> Any:
        if self._interceptor is not None:
            return self._interceptor(index, args, kwargs)
        is_recomputation = chain([False], repeat(True))

        def run(*args: Any) -> Any:
            with self.on_device(index, is_backward=next(is_recomputation)):
                return self.run_layer(index, args, kwargs)

        return checkpoint(run, *args, use_reentrant=False) if torch.is_grad_enabled() else run(*args)

    def _add_streamed(self, indices: Sequence[int]) -> None:
        if indices and not self.streamed:
            for index, layer in enumerate(self.layers):
                self._parameters_of(index)
                layer.forward = partial(self._call, index)
            for each in self._resident_copies:
                self._stream_copy(each)
        self.streamed = sorted([*self.streamed, *indices])

    def _parameters_of(self, index: int) -> list[nn.Parameter]:
        if index not in self._parameters:
            self._parameters[index] = self.reader.readable_parameters(self.layers[index])
        return self._parameters[index]

    def _read(self, index: int) -> Weights:
        if index in self._in_ram:
            return self._in_ram[index]
        return self.reader.read(self._parameters_of(index), self._pool.allocate)

    def _layers_of(self, model: nn.Module) -> list[nn.Module]:
        path = self.reader.layers_path
        return [] if path is None else list(model.get_submodule(path).children())


@contextlib.contextmanager
def using_weights(layer: nn.Module, weights: Weights) -> Iterator[None]:
    """Replace parameters of ``layer`` in this block. The parameters themselves, which copies share, do not change."""
    slots: list[tuple[dict[str, Any], str, nn.Parameter]] = [
        (module._parameters, name, parameter)
        for module in layer.modules()
        for name, parameter in module._parameters.items()
        if parameter is not None and parameter in weights
    ]
    try:
        for parameters, name, parameter in slots:
            parameters[name] = weights[parameter].to(parameter.dtype)  # It changes if fp16 overflows.
        yield
    finally:
        for parameters, name, parameter in slots:
            parameters[name] = parameter


def placeholder(like: Tensor, device: torch.device) -> Tensor:
    """Return a tensor that occupies one element. It is NaN, so that using it by mistake cannot go unnoticed."""
    value = math.nan if like.is_floating_point() else 0
    return torch.full((), value, dtype=like.dtype, device=device).expand(like.shape)


def _placeholders(parameters: Sequence[nn.Parameter], device: torch.device) -> Weights:
    return {parameter: placeholder(parameter, device) for parameter in parameters}


def _evenly_spaced(indices: Sequence[int], count: int) -> list[int]:
    """Choose up to ``count`` of ``indices``. The resident layers in between give each transfer more time."""
    count = min(count, len(indices))
    return [indices[number * len(indices) // count] for number in range(count)]


def _fits_in_host_memory(parameters: Sequence[nn.Parameter]) -> bool:
    free: int = min([psutil.virtual_memory().available, *free_in_cgroups()])
    return sum(parameter.nbytes for parameter in parameters) + HOST_RESERVE_BYTES < free
