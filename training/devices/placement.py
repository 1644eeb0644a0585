"""Assigns the nodes on one machine to its GPUs, and divides their memory and the RAM among them.

Nodes that start together would otherwise all choose the first GPU, and each would plan for all of its memory.
``python -m gossamer.training.devices.placement`` prints the capabilities of each GPU as JSON. It runs as a separate
process because asking a GPU creates a CUDA context, which occupies memory until the process exits.
"""

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
import torch

from gossamer.common.errors import GossamerError
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.training.devices.capabilities import DeviceCapabilities, detect_capabilities
from gossamer.training.devices.unused_gpu import has_kernels_for

PROCESS_BYTES = 512 << 20
"""An allowance for the memory that each process occupies on a GPU apart from its tensors."""
NODE_RAM_BYTES = 1 << 30
"""An allowance for the RAM that a node and its trainer occupy apart from their tensors."""
QUERY_S_MAX = 120.0

_FULL_NAMES = {"cuda": "cuda:0", "mps:0": "mps"}


@dataclass(frozen=True, slots=True)
class Placement:
    device: str
    memory_bytes_max: int = 0
    """0 if the node does not share a GPU."""


def place_nodes(requested: Sequence[str], free: Mapping[str, int]) -> list[Placement]:
    """Place one node per ``requested`` device. ``free`` holds the free bytes of each GPU, as one process sees them.

    A node that requests ``auto`` gets the GPU on which its share is largest.
    """
    devices = [_FULL_NAMES.get(name, name) for name in requested]
    nodes_on = Counter(devices)

    def share(gpu: str, nodes: int) -> int:
        return max(1, (free[gpu] - (nodes - 1) * PROCESS_BYTES) // nodes)

    for index, name in enumerate(devices):
        if name == "auto" and free:
            devices[index] = max(free, key=lambda gpu: share(gpu, nodes_on[gpu] + 1))
            nodes_on[devices[index]] += 1
    return [
        Placement(name, share(name, nodes_on[name]) if name in free and nodes_on[name] > 1 else 0)
        for name in devices
    ]


def ram_share(free: int, nodes: int) -> int:
    """Return the RAM that each of ``nodes`` may plan for, or 0 for no limit."""
    share = free // nodes
    # Small models need less than the allowance, and must still run on a small machine.
    return max(1, share - NODE_RAM_BYTES, share // 2) if nodes > 1 else 0


def usable_gpus() -> list[str]:
    if torch.cuda.is_available():
        return [f"cuda:{index}" for index in range(torch.cuda.device_count()) if has_kernels_for(index)]
    return ["mps"] if torch.backends.mps.is_available() else []


def measure_gpus() -> dict[str, DeviceCapabilities]:
    """Return the capabilities of each usable GPU. Raises GossamerError."""
    if not usable_gpus():
        return {}
    try:
        return ModuleQuery(__name__, dict[str, DeviceCapabilities]).ask(QUERY_S_MAX)
    except NoAnswer as error:
        raise GossamerError(
            "cannot measure the free memory of this machine's GPUs",
            why=f"the query {error.what}",
            fix=["check them: gossamer doctor", "or train on the CPU: --device cpu"],
        ) from error


def main() -> None:
    gpus = {}
    for name in usable_gpus():
        device = torch.device(name)
        try:
            gpus[name] = detect_capabilities(device)
        except RuntimeError:  # Another program fills the GPU or holds it exclusively.
            gpus[name] = DeviceCapabilities(device.type, 0, fast_bf16=False)
    sys.stdout.write(msgspec.json.encode(gpus).decode() + "\n")


if __name__ == "__main__":
    main()
