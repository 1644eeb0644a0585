"""Divides one machine's GPUs and RAM among a testnet's nodes, and says how many nodes the model allows."""

from collections.abc import Mapping, Sequence

import structlog
import torch
from msgspec.structs import replace

from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.capabilities import DeviceCapabilities, detect_capabilities
from gossamer.training.devices.placement import NODE_RAM_BYTES, measure_gpus, place_nodes, ram_share
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.planner import KEEPER_REMEDY, LAST_REMEDY
from gossamer.training.inner.workload import Workload
from gossamer.training.spec.run_spec import RunSpec

type Devices = Mapping[str, DeviceCapabilities]
"""The CPU and each usable GPU, by name."""

NODE_RAM_BYTES_MIN = NODE_RAM_BYTES // 2
"""What each further node needs even for a tiny model. Nodes share the rest of the allowance, which is libraries."""

log = structlog.get_logger()


def with_shares(configs: Sequence[NodeConfig], devices: Devices) -> list[NodeConfig]:
    """Return the nodes' settings with their devices and memory limits. Limits that are already set take precedence."""
    gpus = {name: each.memory for name, each in devices.items() if name != "cpu"}
    ram = ram_share(devices["cpu"].host_memory, len(configs))
    return [
        replace(
            config,
            device=placement.device,
            memory_bytes_max=config.memory_bytes_max or placement.memory_bytes_max,
            ram_bytes_max=config.ram_bytes_max or ram,
        )
        for config, placement in zip(
            configs, place_nodes([each.device for each in configs], gpus), strict=True
        )
    ]


def measure_devices(configs: Sequence[NodeConfig]) -> Devices:
    gpus = {} if {config.device for config in configs} == {"cpu"} else measure_gpus()
    return {"cpu": detect_capabilities(torch.device("cpu")), **gpus}


def check_room(nodes: int, config: NodeConfig, spec: RunSpec, work: Workload) -> None:
    """Raise FitError unless this machine can hold so many nodes. The model's weights are not needed."""
    devices = measure_devices([config])
    processes_fit = max(1, devices["cpu"].host_memory // NODE_RAM_BYTES_MIN)
    _count_fast_nodes([config] * nodes, devices, spec, work, processes_fit)


def check_node_count(configs: Sequence[NodeConfig], devices: Devices, spec: RunSpec, work: Workload) -> None:
    """Raise FitError if the nodes do not fit. Warn if fewer nodes would train faster."""
    nodes = len(configs)
    fast = _count_fast_nodes(configs, devices, spec, work, nodes)
    if 0 < fast < nodes:
        streams = any(plan.stream_from for plan in _plans(configs, devices, spec, work))
        how = "stream the model's layers" if streams else "train with forward passes only"
        log.warning(
            f"{nodes} nodes share this machine's memory, so they {how}, which is slow", fix=_fewer(fast)
        )


def _count_fast_nodes(
    configs: Sequence[NodeConfig], devices: Devices, spec: RunSpec, work: Workload, nodes_max: int
) -> int:
    """Return how many of the nodes could train at full speed together. Raises FitError unless all of them fit."""
    fitting = fast = 0
    for count in range(1, min(len(configs), nodes_max) + 1):
        try:
            plans = _plans(configs[:count], devices, spec, work)
        except FitError as error:
            if fitting:
                break
            if error.fix == KEEPER_REMEDY:  # A testnet has no keepers.
                error.fixes = [LAST_REMEDY]
            raise
        fitting = count
        if not any(plan.stream_from or plan.forward_only for plan in plans):
            fast = count
    if fitting < len(configs):
        raise FitError(
            f"{len(configs)} nodes do not fit in this machine's memory with this model",
            why=f"each holds the whole model, and there is room for {fitting}, including baseline nodes",
            fix=_fewer(fast or fitting),
        )
    return fast


def _plans(
    configs: Sequence[NodeConfig], devices: Devices, spec: RunSpec, work: Workload
) -> list[MemoryPlan]:
    """Leave out nodes with several devices or a missing one, which report their own errors."""
    known = {"auto": devices["cpu"], **devices}
    return [
        plan_within_settings(config, spec, work, known[config.device])
        for config in with_shares(configs, devices)
        if config.device in known
    ]


def _fewer(nodes: int) -> str:
    return f"start over with fewer nodes: --fresh --nodes {nodes} --alone 0"
