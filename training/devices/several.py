"""Chooses the devices that train together as one member, and describes them as one machine for the planner."""

from collections.abc import Sequence
from dataclasses import replace

import torch

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.placement import usable_gpus

FREE_SHARE_MIN = 0.8
"""``auto`` skips a GPU that has less than this share of the first one's free memory."""


def candidate_devices(setting: str) -> tuple[list[str], dict[str, str]]:
    """Return the devices that a valid ``device`` setting selects, and the reason for each GPU that it skips.

    ``auto`` selects the GPUs of the same model as the first, because the slowest one sets the pace of all.
    """
    gpus = usable_gpus() if setting == "auto" else []
    if len(gpus) < 2 or gpus[0] != "cuda:0" or not torch.distributed.is_available():
        return [name.strip() for name in setting.split(",")], {}
    model = torch.cuda.get_device_name(gpus[0])
    skipped = {gpu: "it is another model" for gpu in gpus if torch.cuda.get_device_name(gpu) != model}
    return [gpu for gpu in gpus if gpu not in skipped], skipped


def is_busy(gpu: DeviceCapabilities, first: DeviceCapabilities) -> bool:
    return gpu.memory < FREE_SHARE_MIN * first.memory


def common_capabilities(devices: Sequence[DeviceCapabilities]) -> DeviceCapabilities:
    """Return what each of ``devices`` can rely on while all of them train."""
    first, host_memory = devices[0], min(device.host_memory for device in devices) // len(devices)
    return replace(
        first,
        memory=host_memory if first.shares_system_memory else min(device.memory for device in devices),
        host_memory=host_memory,
        fast_bf16=all(device.fast_bf16 for device in devices),
        fast_fp16=all(device.fast_fp16 for device in devices),
        fast_integers=all(device.fast_integers for device in devices),
    )
