"""Asks a GPU's driver what percentage of the time each process has recently spent on rendering and computing.

Video decoding is not included. Memory is not used as a sign, because Windows does not report it for a process.
"""

import contextlib
import os
import re
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import pynvml

NVIDIA_PREFIX = "GPU-"
FIRST_PERIOD_S = 5.0
PROCESSES = Path("/proc")


class GpuUseUnknown(Exception):
    """The driver does not report the use by each process."""


class GpuMeter(Protocol):
    def read(self, unix_s: float) -> dict[int, float]:
        """Return the percentage for each process id since the previous call. Raises GpuUseUnknown."""

    def close(self) -> None:
        """Let the GPU power down until the next ``read``."""


def gpu_meter(gpu: str) -> GpuMeter:
    """``gpu`` is the UUID of an NVIDIA GPU, or the PCI address of any other."""
    return NvidiaMeter(gpu) if gpu.startswith(NVIDIA_PREFIX) else DrmMeter(gpu)


class NvidiaMeter:
    """Uses NVML, which takes none of the GPU's memory."""

    def __init__(self, uuid: str) -> None:
        self._uuid = uuid
        self._read_s: float | None = None
        """None unless NVML is initialized."""

    def read(self, unix_s: float) -> dict[int, float]:
        try:
            if self._read_s is None:
                pynvml.nvmlInit()
                self._read_s = unix_s - FIRST_PERIOD_S
            since_us, self._read_s = int(self._read_s * 1e6), unix_s
            device = pynvml.nvmlDeviceGetHandleByUUID(self._uuid)
            samples = self._samples(device, since_us)
        except pynvml.NVMLError as error:
            raise GpuUseUnknown(f"NVML: {error}") from error
        percents = defaultdict(list)
        for pid, percent in samples:
            if pid and percent <= 100:  # Some drivers pad the list with invalid samples.
                percents[pid].append(percent)
        return {pid: statistics.fmean(values) for pid, values in percents.items()}

    @staticmethod
    def _samples(device: object, since_us: int) -> list[tuple[int, int]]:
        try:
            return [
                (each.pid, each.smUtil) for each in pynvml.nvmlDeviceGetProcessUtilization(device, since_us)
            ]
        except pynvml.NVMLError as error:
            # The GPU was idle, or a process started between the library's two calls.
            if error.value in (
                pynvml.NVML_SUCCESS,
                pynvml.NVML_ERROR_NOT_FOUND,
                pynvml.NVML_ERROR_INSUFFICIENT_SIZE,
            ):
                return []
            raise

    def close(self) -> None:
        if self._read_s is not None:
            self._read_s = None
            with contextlib.suppress(pynvml.NVMLError):
                pynvml.nvmlShutdown()


class DrmMeter:
    """Reads Linux's DRM client usage stats, which cover this user's OpenGL and Vulkan programs on an AMD GPU.

    AMD's amdsmi is of no use here: it lists only ROCm processes, and therefore no games.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._read_s = 0.0
        self._busy_ns: dict[str, int] = {}
        """The total of each client, which is an open device file that several descriptors may share."""

    def read(self, unix_s: float) -> dict[int, float]:
        if sys.platform != "linux":
            raise GpuUseUnknown("on this system, only NVIDIA's driver reports it")
        clients = {client: (pid, busy_ns) for pid, client, busy_ns in self._clients()}
        percents: dict[int, float] = defaultdict(float)
        for client, (pid, busy_ns) in clients.items():
            if unix_s > self._read_s and busy_ns > self._busy_ns.get(client, busy_ns):
                percents[pid] += (busy_ns - self._busy_ns[client]) / 1e7 / (unix_s - self._read_s)
        self._read_s = unix_s
        self._busy_ns = {client: busy_ns for client, (_, busy_ns) in clients.items()}
        return dict(percents)

    def _clients(self) -> Iterator[tuple[int, str, int]]:
        for pid in sorted(int(name) for name in os.listdir(PROCESSES) if name.isdigit()):
            for text in _drm_descriptors(PROCESSES / str(pid)):
                fields = dict(re.findall(r"^drm-([\w-]+):\s*(\S+)", text, re.MULTILINE))
                if fields.get("pdev") == self._address and "client-id" in fields:
                    times = [fields.get(f"engine-{engine}", "") for engine in ("gfx", "compute")]
                    yield pid, fields["client-id"], sum(int(each) for each in times if each.isdecimal())

    def close(self) -> None:
        self._busy_ns = {}


def _drm_descriptors(process: Path) -> list[str]:
    """Return the description of each GPU file that ``process`` has open, if this user may see them."""
    texts = []
    with contextlib.suppress(OSError), os.scandir(process / "fd") as descriptors:
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                if os.readlink(descriptor).startswith("/dev/dri/"):
                    texts.append((process / "fdinfo" / descriptor.name).read_text("ascii", "replace"))
    return texts
