"""Recognizes failed allocations on any device, without importing torch, and turns them into advice."""

from collections.abc import Iterator
from contextlib import contextmanager

from gossamer.common.errors import GossamerError

_MESSAGES = (
    "out of memory",  # MPS, and the CUDA and HIP runtimes
    "invalid buffer size",  # MPS, for a tensor larger than the GPU's largest buffer
    "can't allocate memory",  # torch's CPU allocator
    "defaultcpuallocator: not enough memory",  # the same on Windows
    "cannot allocate memory",  # mmap
    "_status_alloc_failed",  # cuBLAS, cuDNN and hipBLAS
)
"""Only torch's CUDA allocator raises OutOfMemoryError. The others raise a RuntimeError with one of these texts."""

FREE_MEMORY = "close other programs that use the memory (for an NVIDIA GPU, see nvidia-smi)"


class OutOfMemory(GossamerError):
    """The device or the system ran out of memory."""


def is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    return isinstance(error, RuntimeError) and any(text in str(error).lower() for text in _MESSAGES)


@contextmanager
def explain_out_of_memory(activity: str, *, remedy: str) -> Iterator[None]:
    """Raise OutOfMemory for a failed allocation in the block.

    ``activity`` follows the word "while", and ``remedy`` says what to do if no memory can be freed.
    """
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemory(
            f"out of memory while {activity}",
            why="another program is using memory too, or the model needs more than estimated",
            fix=[FREE_MEMORY, f"or {remedy}"],
        ) from error
