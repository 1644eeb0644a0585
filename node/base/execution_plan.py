"""Chooses how to run a model on this machine, given the node's settings."""

import contextlib
from dataclasses import replace
from pathlib import Path

import msgspec
import structlog
import torch
from msgspec import UNSET

from gossamer.node.downloads import hub
from gossamer.node.home.config import NodeConfig
from gossamer.training.devices import speed
from gossamer.training.devices.capabilities import DeviceCapabilities, detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.inner.precision import HALF_DTYPES
from gossamer.training.inner.step_cost import StepCost, describe_cost, disk_too_slow, is_itemized, step_cost
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.tuning.tuned_model import BaseDtype
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


def plan_execution(
    config: NodeConfig,
    spec: RunSpec,
    model: str | None = None,
    download_folder: Path | None = None,
    machine: DeviceCapabilities | None = None,
    earlier: BaseDtype | None = None,
) -> MemoryPlan | None:
    """Return the execution plan for the model of ``spec``, or None for a model that fits on any machine.

    ``model`` is a Hugging Face model's config text. No weights are needed. Any that this machine lacks would go to
    ``download_folder``, by default the Hugging Face cache. ``machine`` replaces the capabilities of the configured
    device. Raises FitError if the model does not fit, or would have to be streamed from a disk that is far too slow.
    """
    work = workload_of(spec, model)
    if work is None:
        return None
    device = resolve_device(config.device)
    plan = plan_within_settings(config, spec, work, machine or detect_capabilities(device), earlier)
    if not plan.stream_from:
        return plan
    folder = config.base_path or _cached_weights(spec) or download_folder or hub.cache_folder()
    cost, bytes_per_s = measure_cost(work, plan, device, folder)
    if bytes_per_s is None:
        return plan
    if cost.is_hopeless and plan.stream_from == "disk" and config.base_streaming == "auto":
        # Forward passes read less from the disk, but calibrating a run needs backward passes.
        if spec.one_byte and not (plan.forward_only or spec.needs_subspace):
            lighter = msgspec.structs.replace(config, forward_only=True)
            return plan_execution(lighter, spec, model, download_folder, machine, earlier)
        raise disk_too_slow(cost, bytes_per_s, folder)
    return replace(plan, summary=f"{plan.summary}; {describe_cost(cost, work, plan, bytes_per_s)}")


def plan_for_founder(config: NodeConfig, spec: RunSpec, model: str) -> MemoryPlan | None:
    """Return the plan of the machine that starts the run, which may have to calibrate it. Raises FitError."""
    if not spec.needs_subspace:
        return plan_execution(config, spec, model)
    plan = plan_execution(msgspec.structs.replace(config, forward_only=False), spec, model)
    if plan is not None and plan.forward_only:
        raise FitError(
            "this machine cannot start a run in one-byte mode",
            why="the founder calibrates the run with a few backward passes, and here only forward passes fit in memory",
            fix="start the run on a machine with more memory, and join it from here",
        )
    return plan


def plan_within_settings(
    config: NodeConfig,
    spec: RunSpec,
    work: Workload,
    machine: DeviceCapabilities,
    earlier: BaseDtype | None = None,
) -> MemoryPlan:
    """Plan for ``machine`` without using it. Raises FitError."""
    if machine.memory < (claimed := min(config.memory_bytes_max, machine.claimable_memory)):
        machine = replace(machine, memory=claimed)
    if 0 < config.ram_bytes_max < machine.host_memory:
        machine = replace(machine, host_memory=config.ram_bytes_max)
    if machine.shares_system_memory and 0 < config.ram_bytes_max < machine.memory:
        machine = replace(machine, memory=config.ram_bytes_max, is_limited=True)
    if 0 < config.memory_bytes_max < machine.memory:
        machine = replace(machine, memory=config.memory_bytes_max, is_limited=True)
    preferences = Preferences(
        allow_half=spec.train.precision == "auto",
        base_precision=config.base_precision,
        base_streaming=config.base_streaming,
        checkpoint_activations=config.checkpoint_activations,
        fast_paths=config.fast_paths and not spec.privacy,
        can_be_keeper=_is_existing_run(spec, config),
        earlier_dtype=earlier,
    )
    if not (spec.one_byte and spec.lora):
        return plan_memory(machine, work, preferences)
    if not config.forward_only:
        with contextlib.suppress(FitError):
            return plan_memory(machine, work, preferences)
    return plan_memory(machine, work, replace(preferences, forward_only=True, fast_paths=False))


def memory_hardship(config: NodeConfig, spec: RunSpec, work: Workload) -> int:
    """Return 0 if this machine holds the model, 1 if it must stream the layers, and 2 if they do not fit."""
    machine = detect_capabilities(resolve_device(config.device))
    try:
        return int(bool(plan_within_settings(config, spec, work, machine).stream_from))
    except FitError:
        return 2


def _is_existing_run(spec: RunSpec, config: NodeConfig) -> bool:
    """A founder plans before it pins the model, unless it fine-tunes a local one."""
    is_pinned = isinstance(spec.model, HuggingFaceSpec) and bool(spec.model.files)
    return is_pinned and (spec.is_from_scratch or config.base_path is None)


def measure_cost(
    work: Workload, plan: MemoryPlan, device: torch.device, folder: Path | None, *, is_compiled: bool = False
) -> tuple[StepCost, float | None]:
    """Predict a step from brief measurements. Also return the speed at which streamed layers arrive, if it is known."""
    operations_per_s = speed.operations_per_s(
        device, HALF_DTYPES[plan.autocast] if plan.autocast else torch.float32
    )
    bytes_per_s = None
    if plan.stream_from == "ram":
        bytes_per_s = speed.upload_bytes_per_s(device)
    elif plan.stream_from == "disk" and folder is not None:
        try:
            bytes_per_s = speed.read_bytes_per_s(folder)
        except OSError as error:
            log.warning("cannot measure the disk, so the cost of streaming is unknown", reason=str(error))
    cost = step_cost(
        work,
        plan,
        operations_per_s,
        bytes_per_s or float("inf"),
        speed.operator_s(device),
        memory_bytes_per_s=speed.memory_bytes_per_s(device) if is_itemized(work, plan) else None,
        is_compiled=is_compiled,
    )
    return cost, bytes_per_s


def _cached_weights(spec: RunSpec) -> Path | None:
    model = spec.model
    if not isinstance(model, HuggingFaceSpec) or model.name is UNSET:
        return None
    folder = hub.downloaded(model.name, None if model.revision is UNSET else model.revision)
    return folder if folder is not None and any(folder.glob("*.safetensors")) else None
