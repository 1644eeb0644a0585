"""Diagnoses why the installed torch cannot use this machine's GPU, and suggests a fix."""

import os
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from gossamer.installer.installation import repair_command
from gossamer.training.devices.torch_builds import (
    BLACKWELL,
    DRIVER_MIN,
    MAXWELL,
    ROCM,
    Gpu,
    build_for,
    choose_build,
    find_gpus,
    pip_arguments,
)

_VISIBILITY_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
_INSTALL_DRIVER = (
    "(from https://www.nvidia.com/drivers)"
    if sys.platform == "win32"
    else "(on Ubuntu: sudo ubuntu-drivers install; under WSL2, install it in Windows)"
)


@dataclass(frozen=True, slots=True)
class UnusedGpu:
    what: str
    why: str
    fix: str
    """Empty if nothing can make it usable, as with most integrated graphics."""


@dataclass(frozen=True, slots=True)
class InstalledTorch:
    version: str
    cuda: int | None = None
    """The major version of CUDA."""
    rocm: bool = False
    architectures: Sequence[str] = ()
    """As ``torch.cuda.get_arch_list`` returns them; empty if the driver does not start."""


def has_kernels_for(index: int | None) -> bool:
    """Return whether torch has kernels for a CUDA or ROCm device. ``torch.cuda.is_available`` does not check this."""
    architectures = torch.cuda.get_arch_list()
    if torch.version.hip:
        own = torch.cuda.get_device_properties(index).gcnArchName.partition(":")[0]
        return not architectures or any(name.startswith(own) or "generic" in name for name in architectures)
    return _supports(architectures, torch.cuda.get_device_capability(index))


def find_unused_gpu() -> UnusedGpu | None:
    """Explain why torch cannot use a GPU. Returns None if there is no GPU or the user has hidden them all."""
    if any(os.environ.get(name) in ("", "-1") for name in _VISIBILITY_VARIABLES):
        return None
    installed = InstalledTorch(
        version=str(torch.__version__),
        cuda=int(torch.version.cuda.partition(".")[0]) if torch.version.cuda else None,
        rocm=bool(torch.version.hip),
        architectures=torch.cuda.get_arch_list(),
    )
    return diagnose(find_gpus(), installed)


def diagnose(gpus: Sequence[Gpu], installed: InstalledTorch) -> UnusedGpu | None:
    """Explain why ``installed`` does not use ``gpus``. If there are several, pick the one that is easiest to fix."""
    build = choose_build(gpus)
    diagnoses = []
    for gpu in sorted(gpus, key=lambda gpu: build_for(gpu) != build):
        why, fix = _diagnose(gpu, installed)
        diagnoses.append(UnusedGpu(f"the {gpu.name} is not used", why, fix))
    return min(diagnoses, key=lambda unused: not unused.fix, default=None)


def _diagnose(gpu: Gpu, installed: InstalledTorch) -> tuple[str, str]:
    if gpu.vendor == "Intel":
        return "gossamer does not support Intel GPUs", ""
    if gpu.vendor == "AMD":
        return _diagnose_amd(gpu, installed)
    if gpu.driver is None:
        return (
            "no NVIDIA driver answers: nvidia-smi is missing or fails",
            f"install the driver {_INSTALL_DRIVER} and reboot; start a container with --gpus all",
        )
    if gpu.capability is not None and gpu.capability < MAXWELL:
        return f"torch no longer supports compute capability {_dotted(gpu.capability)}", ""
    build = build_for(gpu)
    return _diagnose_driver(gpu) if build is None else _diagnose_build(gpu, build, installed)


def _diagnose_driver(gpu: Gpu) -> tuple[str, str]:
    needed = DRIVER_MIN[13 if gpu.capability and gpu.capability >= BLACKWELL else 12]
    if gpu.capability is None and (gpu.driver or 0) >= needed:
        return "its driver reports no compute capability", "check the driver: nvidia-smi"
    build = build_for(replace(gpu, driver=DRIVER_MIN[13]))
    then = _install(build) if build else "gossamer doctor"
    return (
        f"its driver is version {gpu.driver}, and torch needs {needed} or newer for this card",
        f"install driver {DRIVER_MIN[13]} or newer {_INSTALL_DRIVER}, reboot, then: {then}",
    )


def _diagnose_build(gpu: Gpu, build: str, installed: InstalledTorch) -> tuple[str, str]:
    assert gpu.driver is not None
    assert gpu.capability is not None
    name, install = f"torch {installed.version}", _install(build)
    if installed.cuda is None:
        return f"{name} was built without CUDA", install
    if gpu.driver < (needed := DRIVER_MIN.get(installed.cuda, max(DRIVER_MIN.values()))):
        return f"{name} needs driver {needed} or newer, and the driver is version {gpu.driver}", install
    if not _supports(installed.architectures, gpu.capability):
        return f"{name} has no kernels for compute capability {_dotted(gpu.capability)}", install
    return (
        f"{name} fits the card and its driver, but CUDA does not start",
        "check CUDA_VISIBLE_DEVICES; after a driver update or a suspend, reboot",
    )


def _diagnose_amd(gpu: Gpu, installed: InstalledTorch) -> tuple[str, str]:
    if sys.platform == "win32":
        return "gossamer supports AMD GPUs only on Linux", ""
    if not gpu.architecture:
        return "the amdgpu driver does not offer it for computing", ""
    if build_for(gpu) is None:
        return f"torch's ROCm build has no kernels for {gpu.architecture}", ""
    install = _install(ROCM)
    if not installed.rocm:
        return f"torch {installed.version} was built without ROCm", install
    if installed.architectures and gpu.architecture not in installed.architectures:
        return f"torch {installed.version} has no kernels for {gpu.architecture}", install
    return (
        "ROCm cannot open it, or another GPU comes first",
        "sudo usermod -aG render,video $USER    and log in again; or select it with HIP_VISIBLE_DEVICES",
    )


def _install(build: str) -> str:
    return repair_command() or f"pip install {pip_arguments(build)}"


def _supports(architectures: Sequence[str], capability: tuple[int, int]) -> bool:
    """Binary code (sm_XY) runs on later cards of the same major version, PTX (compute_XY) on all later cards."""
    parsed = [match for name in architectures if (match := re.match(r"(sm|compute)_(\d+)(\d)", name))]
    return not parsed or any(
        (int(major), int(minor)) <= capability and (kind == "compute" or int(major) == capability[0])
        for kind, major, minor in (match.groups() for match in parsed)
    )


def _dotted(capability: tuple[int, int]) -> str:
    return f"{capability[0]}.{capability[1]}"
