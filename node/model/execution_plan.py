"""Chooses how to run a model on this machine, given the node's settings."""

from __future__ import annotations

from dataclasses import replace

from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.memory_plan import MemoryPlan, plan_memory, workload_of
from gossamer.training.inner.trainer import resolve_device
from gossamer.training.spec.run_spec import RunSpec


def plan_execution(config: NodeConfig, spec: RunSpec, model: str | None = None) -> MemoryPlan | None:
    """Return the execution plan for the model of ``spec``, or None for a model that fits on any machine.

    ``model`` is a Hugging Face model's config text. No weights are needed. Raises FitError if it does not fit.
    """
    work = workload_of(spec, model)
    if work is None:
        return None
    machine = detect_capabilities(resolve_device(config.device))
    if 0 < config.memory_bytes_max < machine.memory:
        machine = replace(machine, memory=config.memory_bytes_max, is_limited=True)
    return plan_memory(
        machine,
        work,
        allow_half=spec.train.precision == "auto",
        compile=config.compile,
        base_precision=config.base_precision,
        checkpoint_activations=config.checkpoint_activations,
    )
