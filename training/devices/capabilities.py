"""Detects a device's free memory and number formats. ``training.inner.planner`` acts on the result."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import torch

from gossamer.common.system.memory import available_bytes
from gossamer.training.devices import speed
from gossamer.training.devices.allocator import configure_mps, gpu_memory
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.devices.torch_builds import read_system_file

CONTROL_GROUPS = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")
CPUINFO = Path("/proc/cpuinfo")

BF16_FLAGS = frozenset({"amx_bf16", "avx512_bf16", "bf16"})
"""The /proc/cpuinfo flags that indicate native bf16 multiplication on x86 or ARM."""

VOLTA = (7, 0)
"""The first CUDA compute capability with tensor cores, which multiply fp16."""
AMPERE = (8, 0)
"""The first CUDA compute capability with bf16."""
AMD_WITH_BF16 = ("gfx908", "gfx90a", "gfx94", "gfx95", "gfx11", "gfx12")
"""CDNA, and RDNA 3 or later."""


@dataclass(frozen=True, slots=True)
class DeviceCapabilities:
    device: str
    """The device's type, such as ``cpu``, ``cuda`` or ``mps``."""
    memory: int
    """Free memory, in bytes."""
    fast_bf16: bool
    fast_fp16: bool = False
    is_limited: bool = False
    """True if ``memory`` is a limit from the settings, and more is free."""
    fast_integers: bool = False
    """True if Triton can use this GPU's tensor cores for integers."""
    host_memory: int = 0
    """Free system memory, in bytes."""
    is_integrated: bool = False
    """True for an NVIDIA GPU without memory of its own, as in DGX Spark and Jetson."""
    fuses_attention: bool = True
    """False for an NVIDIA or AMD GPU on which PyTorch stores all attention scores."""
    claimable_memory: int = 0
    """What Metal allows on a Mac. A setting may claim it even if less is free, and other programs are then swapped."""
    rates: speed.Rates = speed.RTX_4090
    """The planner compares the forms of a model with these. They are measured only where that matters."""

    @property
    def shares_system_memory(self) -> bool:
        return self.device in ("cpu", "mps") or self.is_integrated


def detect_capabilities(device: torch.device) -> DeviceCapabilities:
    """Return the device's current capabilities. Free memory respects the cgroup limits of a container or service."""
    host = min([available_bytes(), *free_in_cgroups()])
    if device.type == "cpu":
        fast_bf16 = (
            _cpu_multiplies_bf16(CPUINFO) if CPUINFO.exists() else torch.cpu._is_avx512_bf16_supported()
        )
        return DeviceCapabilities("cpu", host, fast_bf16, host_memory=host)
    if device.type == "mps":
        configure_mps()
        allowed = torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
        return DeviceCapabilities(
            "mps", min(host, allowed), fast_bf16=False, host_memory=host, claimable_memory=allowed
        )
    integrated = is_integrated(device)  # Its driver counts the page cache as used.
    return DeviceCapabilities(
        device.type,
        host if integrated else gpu_memory(device)[0],
        fast_bf16=gpu_multiplies_bf16(device),
        fast_fp16=_gpu_multiplies_fp16(device),
        fast_integers=gpu_multiplies_integers(device) and not compiler_obstacle(device),
        host_memory=host,
        is_integrated=integrated,
        fuses_attention=device.type != "cuda" or _fuses_attention(device),
    )


def _fuses_attention(device: torch.device) -> bool:
    """Ask PyTorch whether it has a memory-efficient kernel here. If it cannot say, assume that it has."""
    cuda = torch.backends.cuda
    if not cuda.is_built():  # type: ignore[no-untyped-call]
        return True
    try:
        query = torch.empty(1, 1, 64, 64, device=device, dtype=torch.float16, requires_grad=True)
        arguments = (
            query,
            query,
            query,
            None,
            0.0,
            True,
            False,
        )  # No mask or dropout, causal, and not grouped.
        return cuda.can_use_efficient_attention(cuda.SDPAParams(*arguments))
    except RuntimeError, TypeError:
        return True


def is_integrated(device: torch.device) -> bool:
    """AMD's integrated GPUs do not count, because the firmware sets their memory aside."""
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return is_nvidia and bool(torch.cuda.get_device_properties(device).is_integrated)


def is_thread_safe(device: torch.device) -> bool:
    """Return whether two threads may use ``device`` at once. That can crash an Apple GPU (PyTorch issue 197805)."""
    return device.type in ("cpu", "cuda")


def free_in_cgroups(groups: Path = CONTROL_GROUPS, own: Path = OWN_GROUPS) -> Iterator[int]:
    """Yield the free bytes under the memory limit of each cgroup (v1 or v2) that limits this process."""
    for line in read_system_file(own).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            root, limit, used = groups, "memory.max", "memory.current"
        elif "memory" in controllers.split(","):
            root, limit, used = groups / "memory", "memory.limit_in_bytes", "memory.usage_in_bytes"
        else:
            continue
        folder = root / path.lstrip("/")
        for group in (folder, *folder.parents):
            if group.is_relative_to(root) and (limit_text := read_system_file(group / limit)).isdecimal():
                yield max(0, int(limit_text) - int(read_system_file(group / used) or 0) + _cached(group))


def _cached(group: Path) -> int:
    """Return the size of the group's page cache, which the kernel reclaims on demand."""
    counts = dict(line.split(" ", 1) for line in read_system_file(group / "memory.stat").splitlines())
    # In cgroup v1, only the total_ counters include child groups.
    return sum(
        int(counts.get(f"total_{kind}") or counts.get(kind) or 0) for kind in ("active_file", "inactive_file")
    )


def gpu_multiplies_bf16(device: torch.device) -> bool:
    """Return whether ``device`` is an NVIDIA or AMD GPU with bf16 instructions. The older ones emulate bf16 slowly."""
    if device.type != "cuda":
        return False
    if torch.version.hip:  # ROCm reports the gfx number as a compute capability.
        return bool(torch.cuda.get_device_properties(device).gcnArchName.startswith(AMD_WITH_BF16))
    return torch.cuda.get_device_capability(device) >= AMPERE


def gpu_multiplies_integers(device: torch.device) -> bool:
    """AMD's cards multiply them no faster than bf16, and Triton does not use the tensor cores of an RTX 20."""
    return not torch.version.hip and gpu_multiplies_bf16(device)


def _gpu_multiplies_fp16(device: torch.device) -> bool:
    if device.type != "cuda" or not (torch.version.hip or torch.cuda.get_device_capability(device) >= VOLTA):
        return False
    return gpu_multiplies_bf16(device) or _is_fp16_faster(device)


@functools.cache
def _is_fp16_faster(device: torch.device) -> bool:
    """A GTX 16 has the compute capability of an RTX 20 but no tensor cores, and is several times slower in fp16."""
    try:
        return speed.operations_per_s(device, torch.float16) > speed.operations_per_s(device, torch.float32)
    except RuntimeError:  # The card is full, which the memory plan reports.
        return True
    finally:
        torch.cuda.empty_cache()


def _cpu_multiplies_bf16(cpuinfo: Path) -> bool:
    flags = (
        line for line in read_system_file(cpuinfo).splitlines() if line.startswith(("flags", "Features"))
    )
    return not BF16_FLAGS.isdisjoint(next(flags, "").split())
