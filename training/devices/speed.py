"""Brief measurements of how fast a device multiplies, and how fast weights can reach it."""

import contextlib
import math
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import torch

from gossamer.common.system.files import bypass_cache, read_at
from gossamer.training.devices.pinning import HostMemory

PRODUCT_SIZE_CPU, PRODUCT_SIZE_GPU = 512, 2048
TIMED_OPERATORS = 200
UPLOAD_BYTES = 32 << 20
SWEPT_BYTES = 256 << 20
"""More than a GPU's cache holds."""
QUEUED_CALLS = 8
"""A GPU gets this many calls at once, because waiting for it takes about as long as one of them."""
BRIEF_S = 0.05
TIMED_CALLS_MIN = 2

READ_BYTES_MAX, READ_BLOCK_BYTES, READ_S_MAX = 256 << 20, 8 << 20, 2.0
SCRATCH_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class Rates:
    operations_per_s: float
    """Of a large matrix product, in the dtype that a step computes in."""
    memory_bytes_per_s: float | None = None
    operator_s: float = 0.0
    """The host's time for launching one operator."""
    upload_bytes_per_s: float = math.inf
    formats: Mapping[str, float] = field(default_factory=dict)
    """The measured speeds of quantized formats, relative to a plain product. One with 0 is not chosen."""


RTX_4090 = Rates(0.9 * 165e12, 0.85 * 1008e9, operator_s=5e-6, upload_bytes_per_s=20e9)
"""Nine tenths of its peak in bf16, and 85% of its bandwidth, in a gaming PC with PCIe 4."""


def measure_rates(device: torch.device, dtype: torch.dtype, *, uploads: bool) -> Rates:
    return Rates(
        operations_per_s(device, dtype),
        memory_bytes_per_s(device),
        operator_s(device),
        upload_bytes_per_s(device) if uploads else math.inf,
    )


def operations_per_s(device: torch.device, dtype: torch.dtype) -> float:
    size = PRODUCT_SIZE_CPU if device.type == "cpu" else PRODUCT_SIZE_GPU
    matrix = torch.ones(size, size, device=device, dtype=dtype)
    return 2 * size**3 / device_s(lambda: matrix @ matrix, device)


def memory_bytes_per_s(device: torch.device) -> float | None:
    """Return the bandwidth of a GPU's memory, or None for another device or if too little is free."""
    if device.type != "cuda":
        return None
    try:
        values = torch.ones(SWEPT_BYTES // 4, device=device)
    except torch.OutOfMemoryError:
        return None
    return 2 * SWEPT_BYTES / device_s(values.neg_, device)


def device_s(call: Callable[[], torch.Tensor], device: torch.device) -> float:
    count = QUEUED_CALLS if device.type == "cuda" else 1

    def run() -> float:
        for _ in range(count):
            result = call()
        return result.flatten()[0].item()  # Reading a value waits for the device.

    return median_s(run, BRIEF_S) / count


@torch.enable_grad()
def operator_s(device: torch.device) -> float:
    """Return the time that it takes to launch an operator, averaged over a forward and a backward pass."""
    inputs = torch.ones(1, device=device, requires_grad=True)

    def run() -> float:
        hidden = inputs
        for _ in range(TIMED_OPERATORS // 2):
            hidden = hidden.tanh()
        return torch.autograd.grad(hidden, inputs)[0].item()

    return median_s(run, BRIEF_S) / TIMED_OPERATORS


def upload_bytes_per_s(device: torch.device) -> float:
    """Return the speed of a copy from host memory, pinned if possible, to ``device``."""
    source = HostMemory(device).allocate(UPLOAD_BYTES).fill_(1)
    target = torch.empty_like(source, device=device)
    return UPLOAD_BYTES / median_s(lambda: target.copy_(source)[0].item(), BRIEF_S)


def read_bytes_per_s(folder: Path) -> float:
    """Return the uncached read speed of the disk that holds ``folder``, or would hold it. Raises OSError.

    This reads from a weight file in ``folder`` or, before the download, from a temporary file.
    """
    files = [file for file in folder.glob("*.safetensors") if file.is_file()]
    if files:
        with max(files, key=lambda file: file.stat().st_size).open("rb", buffering=0) as weights:
            return _timed_read(weights)
    existing = next(each for each in (folder, *folder.absolute().parents) if each.is_dir())
    with tempfile.TemporaryFile(dir=existing) as scratch:
        _bypass_cache(scratch)
        # Random bytes, because some file systems compress.
        block = random.Random(0).randbytes(READ_BLOCK_BYTES)
        scratch.writelines([block] * (SCRATCH_BYTES // READ_BLOCK_BYTES))
        scratch.flush()
        os.fsync(scratch.fileno())
        return _timed_read(scratch)


def _timed_read(file: IO[bytes]) -> float:
    _bypass_cache(file)
    buffer, total, start_s = memoryview(bytearray(READ_BLOCK_BYTES)), 0, time.perf_counter()
    while total < READ_BYTES_MAX and (count := read_at(file.fileno(), buffer, total)):
        total += count
        if time.perf_counter() - start_s > READ_S_MAX:
            break
    if not total:
        raise OSError("the file is empty")
    return total / (time.perf_counter() - start_s)


def _bypass_cache(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):
        bypass_cache(file, READ_BYTES_MAX)


def median_s(call: Callable[[], object], total_s: float) -> float:
    """Return the median time of ``call``, repeated for at least ``total_s`` after a first call that is not counted."""
    call()
    times: list[float] = []
    began_s = time.perf_counter()
    while len(times) < TIMED_CALLS_MIN or time.perf_counter() - began_s < total_s:
        before_s = time.perf_counter()
        call()
        times.append(time.perf_counter() - before_s)
    return statistics.median(times)
