"""Estimates the memory of a member's processes, including what they need before they hold any weights."""

from gossamer.node.estimates.member_needs import Footprint
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_estimate import host_memory_needed, memory_needed, swarm_bytes
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.planner import MEMORY_SHARE
from gossamer.training.inner.workload import Workload
from gossamer.training.spec.run_spec import RunSpec

NODE_BYTES = 400 << 20
"""The resident memory of a node with a tiny model: Python, PyTorch and the network stack."""
TRAINER_BYTES = 550 << 20
"""The same for a trainer on a CPU, which also loads transformers."""


def training_footprint(
    spec: RunSpec, work: Workload | None, device: str, plan: MemoryPlan | None = None
) -> Footprint:
    """``device`` is a device type. Without a ``plan``, assume the smallest that neither quantizes nor streams."""
    processes = TRAINER_BYTES if spec.probes_weights else NODE_BYTES + TRAINER_BYTES
    if work is None:
        return Footprint(trained=spec.model.parameters, ram=processes + swarm_bytes(spec.model.parameters))
    is_gpu = device != "cpu"
    machine = DeviceCapabilities(device, memory=0, fast_bf16=is_gpu)
    plan = plan or MemoryPlan(
        "bf16" if is_gpu and work.frozen else "fp32",
        "bf16" if is_gpu else None,
        rows=1,
        checkpoint_activations=True,
    )
    memory = round(memory_needed(machine, work, plan) / MEMORY_SHARE)
    return Footprint(
        trained=work.trained,
        extra_state=work.extra_state,
        gpu_memory=0 if machine.shares_system_memory else memory,
        ram=processes + (memory if machine.shares_system_memory else host_memory_needed(work, plan)),
    )


def keeping_footprint(trained: int) -> Footprint:
    return Footprint(trained=trained, ram=NODE_BYTES + swarm_bytes(trained))
