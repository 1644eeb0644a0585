"""Where an optimizer's state is between updates. A GPU uses it once in a step, so it can wait in host memory."""

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.training.devices.pinning import HostMemory

VISITING_VALUES = 1 << 23
"""The state of about this many weights is on the device at once."""


class StatePlace:
    def __init__(self, device: torch.device, *, is_host: bool = False) -> None:
        self.is_host = is_host
        self._device = device
        self._memory = HostMemory(device)

    def zeros(self, size: int) -> Tensor:
        if not self.is_host:
            return torch.zeros(size, dtype=torch.float32, device=self._device)
        return self._memory.allocate(4 * size).view(torch.float32).zero_() if size else torch.zeros(0)

    @contextlib.contextmanager
    def on_device(self, state: Sequence[Tensor]) -> Iterator[Sequence[Tensor]]:
        """Yield contiguous parts of the state as tensors on the device, and keep what the block writes to them.

        The last is written back first, because a checkpoint may be reading them in their order.
        """
        if not self.is_host:
            yield state
            return
        copies = [each.to(self._device, non_blocking=True, copy=True) for each in state]
        yield copies
        for kept, changed in zip(state[::-1], copies[::-1], strict=True):
            kept.copy_(changed, non_blocking=self._device.type == "cuda")

    def settle(self) -> None:
        """Wait until the host may use the state."""
        if self.is_host and self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
