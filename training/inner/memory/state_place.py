"""Where an optimizer's state is between updates. A GPU uses it once in a step, so it can wait in host memory."""

import functools
import itertools
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.training.devices.pinning import HostMemory

VISITING_VALUES = 1 << 23
"""The state of about this many weights is updated at once. That of as many arrives meanwhile, and as much leaves."""


class StatePlace:
    def __init__(self, device: torch.device, *, is_host: bool = False) -> None:
        self.is_host = is_host
        self._device = device
        self._memory = HostMemory(device)

    def zeros(self, size: int) -> Tensor:
        if not self.is_host:
            return torch.zeros(size, dtype=torch.float32, device=self._device)
        return self._memory.allocate(4 * size).view(torch.float32).zero_() if size else torch.zeros(0)

    def visits(self, states: Sequence[Sequence[Tensor]]) -> Iterator[Sequence[Tensor]]:
        """Yield each group of contiguous parts of the state on the device, and keep what is written to them.

        The last of a group is written back first, because a checkpoint may be reading them in their order.
        """
        if not self.is_host:
            yield from states
        elif self._device.type == "cuda":
            yield from self._overlapping_visits(states)
        else:
            for state in states:
                yield (copies := [each.to(self._device, copy=True) for each in state])
                _copy(state, copies)

    def _overlapping_visits(self, states: Sequence[Sequence[Tensor]]) -> Iterator[Sequence[Tensor]]:
        """All memory belongs to the computing stream, which waits for the other two before it reuses any."""
        computing = torch.cuda.current_stream(self._device)
        arriving, leaving = _copy_streams(self._device)

        def fetch(state: Sequence[Tensor]) -> list[Tensor]:
            copies = [torch.empty_like(each, device=self._device) for each in state]
            arriving.wait_stream(computing)
            with torch.cuda.stream(arriving):
                _copy(copies, state)
            return copies

        coming, _left = fetch(states[0] if states else ()), None
        for state, following in itertools.pairwise([*states, ()]):
            computing.wait_stream(arriving)
            copies, coming = coming, fetch(following)
            yield copies
            computing.wait_stream(leaving)
            _left = copies
            leaving.wait_stream(computing)
            with torch.cuda.stream(leaving):
                _copy(state, copies)
        computing.wait_stream(leaving)

    def settle(self) -> None:
        """Wait until the host may use the state."""
        if self.is_host and self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()


def _copy(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    for target, source in zip(targets[::-1], sources[::-1], strict=True):
        target.copy_(source, non_blocking=target.is_cuda or source.is_cuda)


@functools.cache
def _copy_streams(device: torch.device) -> tuple[torch.cuda.Stream, torch.cuda.Stream]:
    return torch.cuda.Stream(device), torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
