"""A machine with GPUs, made of a fake nvidia-smi and a fake /sys.

None of this was recorded on our own hardware. The NVIDIA rows have the format of
``nvidia-smi --query-gpu=name,driver_version,compute_cap --format=csv,noheader``. Their values are from outputs that
users have published on GitHub, with the columns put in this order, except for the samples marked as constructed.
"""

from gossamer.training.devices import torch_builds

RTX_6000_DRIVER_580 = "NVIDIA RTX 6000 Ada Generation, 580.126.09, 8.9"
RTX_4090_DRIVER_570 = "NVIDIA GeForce RTX 4090, 570.195.03, 8.9"
RTX_5060_UNDER_WSL = "NVIDIA GeForce RTX 5060 Ti, 595.79, 12.0"
RTX_5090_DRIVER_570 = "NVIDIA GeForce RTX 5090, 570.211.01, 12.0"
GTX_1080_DRIVER_580 = "NVIDIA GeForce GTX 1080 Ti, 580.142, 6.1"
TITAN_V_AND_RTX_5880 = "NVIDIA TITAN V, 570.86.15, 7.0\nNVIDIA RTX 5880 Ada Generation, 570.86.15, 8.9"
# Constructed: cards and drivers at the limits of the builds, and failures.
RTX_2080_DRIVER_580 = "NVIDIA GeForce RTX 2080 SUPER, 580.126.20, 7.5"
RTX_2080_DRIVER_525 = "NVIDIA GeForce RTX 2080 SUPER, 525.147.05, 7.5"
RTX_2080_DRIVER_515 = "NVIDIA GeForce RTX 2080 SUPER, 515.65.01, 7.5"
RTX_2080_DRIVER_470 = "NVIDIA GeForce RTX 2080 SUPER, 470.256.02"
KEPLER = "Tesla K80, 470.256.02, 3.7"
NO_DRIVER = "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver."

NVIDIA, AMD, INTEL = "0x10de", "0x1002", "0x8086"


def fake_machine(folder, monkeypatch, *, nvidia_smi=None, pci=(), gfx=()):
    """``pci``: vendor ids of display controllers. ``gfx``: the gfx_target_version of each AMD GPU."""
    devices = [("0x060000", INTEL), *(("0x030000", vendor) for vendor in pci)]  # the first is a host bridge
    files = {}
    for number, (kind, vendor) in enumerate(devices):
        files[f"bus/pci/devices/{number}/class"] = kind
        files[f"bus/pci/devices/{number}/vendor"] = vendor
    for number, version in enumerate([0, *gfx]):  # the first is the CPU
        files[f"class/kfd/kfd/topology/nodes/{number}/properties"] = (
            f"simd_count 4\ngfx_target_version {version}"
        )
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text + "\n")
    if nvidia_smi is not None:
        (folder / "nvidia-smi").write_text(_script(nvidia_smi))
        (folder / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))
    for name in ("CUDA", "HIP", "ROCR"):
        monkeypatch.delenv(f"{name}_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch_builds, "SYSFS", folder)
    monkeypatch.setattr(torch_builds, "WSL_NVIDIA_SMI", str(folder / "absent"))


def _script(output):
    """A two-column row simulates a driver that does not know the field compute_cap."""
    refusal = """case "$1" in *compute_cap*) echo 'Field "compute_cap" is not a valid field to query.'; exit 2; esac"""
    return f'#!/bin/sh\n{refusal if output.count(",") == 1 else ""}\necho "{output}"\n'
