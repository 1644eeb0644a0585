"""Resolves the ``device`` setting to a device of this machine."""

import re
from collections.abc import Sequence

import torch

from gossamer.common.errors import GossamerError
from gossamer.training.devices.unused_gpu import find_unused_gpu, has_kernels_for

DEVICES_MAX = 64


class DeviceError(GossamerError):
    """The requested device is missing or unusable on this machine."""

    settings = ("device",)


def resolve_device(name: str) -> torch.device:
    """Resolve ``auto``, ``cpu``, ``cuda``, ``cuda:N`` or ``mps`` to a device. Raises DeviceError.

    Any other accelerator that torch has, such as ``xpu``, is used only if it is named. A list, such as
    ``cuda:0,cuda:1``, resolves to its first device.
    """
    if "," in name:
        return _first_of_list([each.strip() for each in name.split(",")])
    if name == "auto":
        if torch.cuda.is_available() and has_kernels_for(None):
            return torch.device("cuda")
        return torch.device("mps" if torch.backends.mps.is_available() else "cpu")
    present = {
        "cpu": 1,
        "cuda": torch.cuda.device_count(),
        "mps": int(torch.backends.mps.is_available()),
    }
    if name.partition(":")[0] not in present and torch.accelerator.is_available():
        accelerator = torch.accelerator.current_accelerator()
        assert accelerator is not None
        present[accelerator.type] = torch.get_device_module(accelerator).device_count()
    match = re.fullmatch(rf"({'|'.join(present)})(?::([0-9]{{1,3}}))?", name)
    available = ", ".join(f"{count} {kind}" for kind, count in present.items() if count) + " found"
    exists = match is not None and int(match[2] or 0) < present[match[1]]
    if match is not None and match[1] == "cuda":
        is_unusable = not torch.cuda.is_available() or (exists and not has_kernels_for(int(match[2] or 0)))
        if is_unusable and (unused := find_unused_gpu()):
            raise DeviceError(
                f"cannot train on {name}",
                why=f"{available}; {unused.what}: {unused.why}",
                fix=[unused.fix, "or pass --device cpu"] if unused.fix else "pass --device cpu",
            )
    if not exists:
        raise DeviceError(
            f"there is no device {name} here",
            why=available,
            fix="set device = auto in config.toml, or pass --device cpu",
        )
    return torch.device(name)


def kind_of(device: torch.device) -> str:
    """Return the model of a GPU, such as ``RTX 4090``, or else the type of the device."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device).removeprefix("NVIDIA ").removeprefix("GeForce ")
    return "Apple GPU" if device.type == "mps" else device.type.upper()


def driver_name(device: torch.device) -> str:
    """Return the UUID of an NVIDIA GPU, the PCI address of an AMD GPU, or an empty string for any other device.

    A device's number would not do, because CUDA and the driver count in different orders.
    """
    if device.type != "cuda":
        return ""
    gpu = torch.cuda.get_device_properties(device)
    if not torch.version.hip:
        return f"GPU-{gpu.uuid}"
    domain, bus, slot = (getattr(gpu, f"pci_{part}_id", -1) for part in ("domain", "bus", "device"))
    return f"{domain:04x}:{bus:02x}:{slot:02x}.0" if bus >= 0 else ""  # Older versions of torch lack these.


def _first_of_list(names: Sequence[str]) -> torch.device:
    are_gpus = all(re.fullmatch("cuda:(0|[1-9][0-9]*)", name) for name in names)
    if len(names) > DEVICES_MAX or not (
        set(names) == {"cpu"} or (are_gpus and len(set(names)) == len(names))
    ):
        raise DeviceError(
            f"cannot train on the devices {','.join(names)[:80]}",
            why=f"a list names up to {DEVICES_MAX} different CUDA or ROCm GPUs by number, or only the CPU",
            fix=["pass a list such as --device cuda:0,cuda:1", "or --device auto"],
        )
    first, *_ = map(resolve_device, names)
    return first
