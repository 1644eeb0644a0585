"""What the two processes of ``benchmarks.throughput.rival`` share. It imports neither trainer."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import psutil
import torch

from benchmarks.merge.process_usage import peak_memory

WARM_UP_STEPS = 1


class Row(msgspec.Struct, frozen=True):
    """A packed sequence, with the columns that TRL expects."""

    input_ids: list[int]
    labels: list[int]
    seq_lengths: list[int]


class Job(msgspec.Struct, frozen=True):
    spec: str
    """The run spec, as TOML."""
    plan: dict[str, Any]
    """The fields of a ``MemoryPlan``."""
    base: str
    folder: str
    device: str
    steps: int
    rows: list[Row]

    @classmethod
    def of_this_process(cls) -> Job:
        return msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=cls)

    def now_s(self) -> float:
        if self.device == "cpu":
            return time.process_time()
        torch.accelerator.synchronize()
        return time.perf_counter()

    def report(self, seconds: float, first_loss: float) -> None:
        print(msgspec.json.encode(Measurement(seconds, self._peak_bytes(), first_loss)).decode())

    def _peak_bytes(self) -> int:
        if self.device.startswith("cuda"):
            return torch.cuda.max_memory_allocated(self.device)
        if self.device == "mps":  # It records no peak, but keeps freed buffers.
            return torch.mps.driver_allocated_memory()
        if sys.platform == "linux":
            return peak_memory(os.getpid())
        memory = psutil.Process().memory_info()
        return int(getattr(memory, "peak_wset", memory.rss))


class Measurement(msgspec.Struct, frozen=True):
    seconds: float
    peak_bytes: int
    first_loss: float
