"""Describes the system, the libraries and the GPU."""

import contextlib
import platform
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, version

import psutil
import torch

from gossamer.node.gpu_report.lines import Line
from gossamer.node.version import VERSION
from gossamer.training.devices import speed
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.torch_builds import find_gpus
from gossamer.training.models.formats.format_check import with_measured_formats
from gossamer.training.models.formats.table import label_of, speeds_on

LIBRARIES = ("transformers", "peft", "bitsandbytes", "triton", "triton-windows")
GIB = 1 << 30


def describe_machine(device: torch.device) -> Iterator[Line]:
    ram = psutil.virtual_memory().total / GIB
    yield Line(f"{platform.platform()}, {ram:.0f} GiB of RAM, Python {platform.python_version()}")
    yield Line(", ".join([f"gossamer {VERSION}", f"torch {torch.__version__}", *_versions()]))
    found = detect_capabilities(device)
    drivers = sorted({f"driver {gpu.driver}" for gpu in find_gpus() if gpu.driver})
    steps = "bf16" if found.fast_bf16 else "fp16" if found.fast_fp16 else "fp32"
    yield Line(
        ", ".join([_name(device), *drivers, f"{found.memory / GIB:.1f} GiB free", f"computes in {steps}"])
    )
    dtypes = {"fp32": torch.float32, "fp16": torch.float16} | (
        {"bf16": torch.bfloat16} if found.fast_bf16 else {}
    )
    rates = (
        f"{speed.operations_per_s(device, dtype) / 1e12:.3g} in {name}" for name, dtype in dtypes.items()
    )
    yield Line(f"TFLOP/s of a matrix product: {', '.join(rates)}")
    if bytes_per_s := speed.memory_bytes_per_s(device):
        upload = speed.upload_bytes_per_s(device)
        yield Line(f"{bytes_per_s / 1e9:,.0f} GB/s in its memory, and {upload / 1e9:,.1f} GB/s from the host")
    for name, relative in speeds_on(with_measured_formats(found, device)).items():
        yield Line(f"frozen layers in {label_of(name)}: {relative:.2f} times the speed of {steps}")


def _versions() -> Iterator[str]:
    for name in LIBRARIES:
        with contextlib.suppress(PackageNotFoundError):
            yield f"{name} {version(name)}"


def _name(device: torch.device) -> str:
    if device.type == "cuda":
        major, minor = torch.cuda.get_device_capability(device)
        return f"{torch.cuda.get_device_name(device)} (capability {major}.{minor})"
    if device.type == "mps" and hasattr(torch.backends.mps, "get_name"):
        return str(torch.backends.mps.get_name())
    return device.type
