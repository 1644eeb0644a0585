"""Page-locked (pinned) host memory, which a CUDA or ROCm GPU copies from at the full speed of its bus.

The memory is registered after it is allocated, because torch's pinned allocator rounds sizes up to a power of two.
"""

import contextlib
import mmap
import weakref
from typing import Any

import psutil
import structlog
import torch
from torch import Tensor

from gossamer.training.devices.allocator import has_windows_driver

WINDOWS_SHARE_MAX = 1 / 3
"""Windows lets a GPU use half of the RAM. Near that limit, allocations on the GPU itself can fail."""

_PORTABLE = 1

log = structlog.get_logger()


class HostMemory:
    """Allocates buffers for uploads to ``device``. They are pinned as long as its driver allows it."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._pins = device.type == "cuda"
        self._pinned: dict[int, int] = {}
        """The sizes of the pinned buffers, by their addresses."""

    def allocate(self, size: int) -> Tensor:
        """Return ``size`` uninitialized bytes."""
        if not self._pins or not size:
            return torch.empty(size, dtype=torch.uint8, device="cpu")
        # Whole pages, because the driver refuses a page that is already pinned.
        pages = -(-size // mmap.PAGESIZE) * mmap.PAGESIZE
        memory = torch.empty(pages + mmap.PAGESIZE, dtype=torch.uint8, device="cpu")
        buffer = memory[-memory.data_ptr() % mmap.PAGESIZE :][:pages]
        if reason := self._pin(buffer):
            self._pins = False
            log.warning("cannot pin more memory: some transfers to the GPU are slower", reason=reason)
            return buffer[:size]
        # The array lives exactly as long as the tensors that are created from it.
        array = buffer[:size].numpy()
        weakref.finalize(array, self._unpin, buffer).atexit = False
        return torch.from_numpy(array)

    def _pin(self, buffer: Tensor) -> str | None:
        total = sum(self._pinned.copy().values()) + len(buffer)
        share = WINDOWS_SHARE_MAX / max(1, torch.cuda.device_count())  # Each GPU has its own process.
        if has_windows_driver() and total > share * psutil.virtual_memory().total:
            return "Windows limits the RAM that a GPU may use"
        # Another thread would otherwise create a context on the first GPU.
        with torch.cuda.device(self._device):
            if code := int(_runtime().cudaHostRegister(buffer.data_ptr(), len(buffer), _PORTABLE)):
                # The next kernel raises the error again, and so clears it.
                with contextlib.suppress(RuntimeError):
                    torch.ones(1, device=self._device)
                return f"the driver returned error {code}"
        self._pinned[buffer.data_ptr()] = len(buffer)
        return None

    def _unpin(self, buffer: Tensor) -> None:
        with torch.cuda.device(self._device):
            _runtime().cudaHostUnregister(buffer.data_ptr())
        del self._pinned[buffer.data_ptr()]


def _runtime() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]
