"""Moves the weights of layers to the device, one layer ahead of the computation.

No buffer is reused while any tensor refers to it. A reference that outlives its layer therefore costs memory, but can
never see another layer's weights.
"""

import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import accumulate

import torch
from torch import Tensor, nn

from gossamer.training.devices.pinning import HostMemory
from gossamer.training.models.streaming.base_reader import Weights

ALIGNMENT = 64
"""Tensors in a buffer are aligned like those that torch allocates, so the same kernels are chosen."""

SPARE_BUFFERS_MAX = 2


class BufferPool:
    """Host buffers for one layer each. Reusing them avoids page faults, which cost more than reading from the cache."""

    def __init__(self, device: torch.device) -> None:
        self._memory = HostMemory(device)
        self._spare: deque[Tensor] = deque(maxlen=SPARE_BUFFERS_MAX)
        self._size = 0

    def allocate(self, parameters: Sequence[nn.Parameter]) -> Weights:
        return _in_one_buffer(parameters, self._take)

    def allocate_lasting(self, parameters: Sequence[nn.Parameter]) -> Weights:
        """For a layer that stays in host memory."""
        return _in_one_buffer(parameters, self._memory.allocate)

    def clear(self) -> None:
        self._spare.clear()

    def _take(self, size: int) -> Tensor:
        self._size = max(self._size, size)
        try:
            buffer = self._spare.pop()
        except IndexError:
            buffer = None
        if buffer is None or len(buffer) < size:
            buffer = self._memory.allocate(self._size)
        # The array lives exactly as long as the tensors that are created from it.
        array = buffer.numpy()
        weakref.finalize(array, self._spare.append, buffer)
        return torch.from_numpy(array)


def _in_one_buffer(parameters: Sequence[nn.Parameter], allocate: Callable[[int], Tensor]) -> Weights:
    starts = [0, *accumulate(-(-each.nbytes // ALIGNMENT) * ALIGNMENT for each in parameters)]
    buffer = allocate(starts.pop())
    return {
        each: buffer[start : start + each.nbytes].view(each.dtype).view(each.shape)
        for each, start in zip(parameters, starts, strict=True)
    }


class Prefetcher:
    """Holds the current layer's weights, and fetches the next layer's on a thread. Only one thread may call it.

    With CUDA, that thread also uploads them, on a stream of its own. Other GPUs may be used by only one thread, so
    their weights are uploaded when they are needed.
    """

    def __init__(
        self, read: Callable[[int], Weights], unpack: Callable[[Weights], Weights], device: torch.device
    ) -> None:
        self.read_s = 0.0
        """The total time spent in ``read``."""
        self.read_bytes = 0
        self._read = read
        self._unpack = unpack
        self._device = device
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="prefetch")
        self._copy_stream = torch.cuda.Stream(device) if device.type == "cuda" else None  # type: ignore[no-untyped-call]
        self._layers: dict[int, Future[Weights] | Weights] = {}

    def get(self, layer: int, upcoming: int | None) -> Weights:
        """Return the weights of ``layer`` on the device, start to fetch ``upcoming``, and release all others."""
        self._layers = {index: self._layers[index] for index in (layer, upcoming) if index in self._layers}
        self._request(layer)
        weights = self._layers.pop(layer)
        if isinstance(weights, Future):
            weights = self._unpack(self._on_device(weights.result()))
        self._layers[layer] = weights
        if upcoming is not None:
            self._request(upcoming)
        return weights

    def clear(self) -> None:
        """Release all weights, including those that are being fetched."""
        self._layers.clear()
        self._executor.submit(lambda: None).result()

    def _request(self, layer: int) -> None:
        if layer not in self._layers:
            computed = (
                None if self._copy_stream is None else torch.cuda.current_stream(self._device).record_event()
            )
            self._layers[layer] = self._executor.submit(self._fetch, layer, computed)

    def _fetch(self, layer: int, computed: torch.cuda.Event | None) -> Weights:
        start_s = time.perf_counter()
        weights = self._read(layer)
        self.read_s += time.perf_counter() - start_s
        self.read_bytes += sum(values.nbytes for values in weights.values())
        if computed is None or self._copy_stream is None:
            return weights
        # Python runs ahead of the GPU. The previous layer's memory is free only once its kernels have finished.
        computed.synchronize()
        with torch.cuda.stream(self._copy_stream):
            try:
                return {each: values.to(self._device, non_blocking=True) for each, values in weights.items()}
            finally:
                self._copy_stream.synchronize()  # The host buffer is reused after this.

    def _on_device(self, weights: Weights) -> Weights:
        if self._copy_stream is None:
            return upload(weights, self._device)
        for values in weights.values():
            values.record_stream(torch.cuda.current_stream(self._device))
        return weights


def upload(weights: Weights, device: torch.device) -> Weights:
    with torch.inference_mode(False):  # Weights that an evaluation uploads may be used for training next.
        return {parameter: values.to(device) for parameter, values in weights.items()}
