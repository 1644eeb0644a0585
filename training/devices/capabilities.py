"""What this machine has for training: free memory, and whether it computes in bf16 quickly.

Owns every look at the real device; what follows from it is decided in ``training.inner.memory_plan``.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

CONTROL_GROUPS = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")
PROCESSOR = Path("/proc/cpuinfo")

BF16_FLAGS = frozenset({"amx_bf16", "avx512_bf16", "bf16"})
"""By which Linux says that a processor, x86 or ARM, multiplies in bf16."""

AMPERE = (8, 0)
"""The first CUDA devices that compute in bf16."""
AMD_WITH_BF16 = ("gfx908", "gfx90a", "gfx94", "gfx95", "gfx11", "gfx12")
"""CDNA, and RDNA from its third generation."""


@dataclass(frozen=True, slots=True)
class Machine:
    """A device and what it can do."""

    device: str
    """``cpu``, ``cuda`` or ``mps``."""
    memory: int
    """Bytes that are free there."""
    fast_bf16: bool


def look_at_machine(device: torch.device) -> Machine:
    """What there is now. Memory that a container or a service may not use does not count."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        return Machine("cuda", free, _gpu_multiplies_bf16(device))
    free = min([psutil.virtual_memory().available, *free_in_groups()])
    if device.type == "mps":
        free = min(free, torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory())
        return Machine("mps", free, fast_bf16=False)
    return Machine("cpu", free, _multiplies_bf16(PROCESSOR))


def free_in_groups(groups: Path = CONTROL_GROUPS, own: Path = OWN_GROUPS) -> Iterator[int]:
    """What each control group of this process, of version 1 or 2, leaves of its limit; nothing where none limits it."""
    for line in _text(own).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            root, limit, used = groups, "memory.max", "memory.current"
        elif "memory" in controllers.split(","):
            root, limit, used = groups / "memory", "memory.limit_in_bytes", "memory.usage_in_bytes"
        else:
            continue
        folder = root / path.lstrip("/")
        for group in (folder, *folder.parents):
            if group.is_relative_to(root) and (most := _text(group / limit).strip()).isdecimal():
                yield max(0, int(most) - int(_text(group / used) or 0) + _cached(group))


def _cached(group: Path) -> int:
    """Bytes of files in the memory of ``group``, which are given up when memory is wanted."""
    counts = dict(line.split(" ", 1) for line in _text(group / "memory.stat").splitlines())
    # Version 1 counts the groups within this one only in its totals.
    return sum(
        int(counts.get(f"total_{kind}") or counts.get(kind) or 0) for kind in ("active_file", "inactive_file")
    )


def _gpu_multiplies_bf16(device: torch.device) -> bool:
    if torch.version.hip:  # ROCm reports the gfx number as a compute capability.
        return bool(torch.cuda.get_device_properties(device).gcnArchName.startswith(AMD_WITH_BF16))
    return torch.cuda.get_device_capability(device) >= AMPERE


def _multiplies_bf16(processor: Path) -> bool:
    flags = (line for line in _text(processor).splitlines() if line.startswith(("flags", "Features")))
    return not BF16_FLAGS.isdisjoint(next(flags, "").split())


def _text(file: Path) -> str:
    """What ``file`` says; nothing where it is not there, as on other systems than Linux."""
    try:
        return file.read_text("ascii", errors="replace")
    except OSError:
        return ""
