"""Keeps the base model's precision across restarts, because its rounding shifts every loss."""

from pathlib import Path

import structlog

from gossamer.node.base.execution_plan import plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.node.runs.rounding_costs import Costs, costly_forms, rounding_costs
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.node.state.checkpoints import FOLDER as CHECKPOINTS
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


def plan_resuming(
    config: NodeConfig,
    spec: RunSpec,
    model: str | None,
    run_folder: Path,
    machine: DeviceCapabilities | None = None,
    costs: Costs | None = None,
) -> MemoryPlan | None:
    """Like ``plan_execution``, but prefer the precision in which this home has trained the run so far.

    Forms that cost the model much are avoided. ``costs`` replaces those that the run's folder has.
    """
    device_type = resolve_device(config.device).type
    costly = costly_forms(costs or rounding_costs(run_folder, device_type))
    earlier = None if (trained := trained_precision(run_folder, device_type)) in costly else trained
    has_trained = any((run_folder / CHECKPOINTS).glob("*.safetensors"))
    plan = plan_execution(config, spec, model, run_folder, machine, earlier if has_trained else None, costly)
    if has_trained and earlier and plan and plan.base_dtype != earlier and config.base_precision == "auto":
        log.warning(
            f"the base model is now held in {plan.base_dtype}, because {earlier} no longer fits this device",
            why="earlier losses are not comparable with later ones",
            fix="to change it, free the device's memory, set base_precision in config.toml, and restart",
        )
    return plan
