"""Chooses how to run a model on this machine, given the node's settings."""

import contextlib
import functools
import math
from collections.abc import Callable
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
from gossamer.training.inner.planner import Preferences, may_quantize, plan_memory
from gossamer.training.inner.precision import HALF_DTYPES
from gossamer.training.inner.step_cost import StepCost, describe_cost, disk_too_slow, step_cost
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.formats.format_check import relative_speed, with_measured_formats, works_on
from gossamer.training.models.formats.table import FORMATS, BaseDtype, dtype_of
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

COMPILED_RUN_S_MIN = 6 * 3600.0
"""Compiling and checking take a few minutes, which a gain of 2% repays in this time."""
COMPILED_PARAMETERS_MIN = 10**7
"""Smaller models are for trying things out, where a quick start matters more."""

log = structlog.get_logger()


def plan_execution(
    config: NodeConfig,
    spec: RunSpec,
    model: str | None = None,
    download_folder: Path | None = None,
    machine: DeviceCapabilities | None = None,
    earlier: BaseDtype | None = None,
    costly: frozenset[BaseDtype] = frozenset(),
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
    machine = machine or detect_capabilities(device)
    if work.frozen:
        config = _with_working_format(config, device)
    if work.frozen and device.type == "cuda" and may_quantize(machine, work, earlier):
        machine = _measured(_as_allowed(machine, config, spec), device, config)
    plan = plan_within_settings(config, spec, work, machine, earlier, costly)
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
            return plan_execution(lighter, spec, model, download_folder, machine, earlier, costly)
        raise disk_too_slow(cost, bytes_per_s, folder)
    return replace(plan, summary=f"{plan.summary}; {describe_cost(cost, work, plan, bytes_per_s)}")


def _with_working_format(config: NodeConfig, device: torch.device) -> NodeConfig:
    chosen = dtype_of(config.base_precision)
    if chosen is None or chosen not in FORMATS or works_on(chosen, device):
        return config
    return msgspec.structs.replace(config, base_precision="auto")


def _as_allowed(machine: DeviceCapabilities, config: NodeConfig, spec: RunSpec) -> DeviceCapabilities:
    """Our kernels for integers are a fast path too."""
    return machine if config.fast_paths and not spec.privacy else replace(machine, fast_integers=False)


def _measured(machine: DeviceCapabilities, device: torch.device, config: NodeConfig) -> DeviceCapabilities:
    dtype = torch.bfloat16 if machine.fast_bf16 else torch.float16 if machine.fast_fp16 else torch.float32
    with contextlib.suppress(torch.OutOfMemoryError):  # The card is full, which the plan reports.
        machine = replace(machine, rates=_gpu_rates(device, dtype))
        if config.base_precision == "auto":
            machine = with_measured_formats(machine, device)
    return machine


@functools.cache
def _gpu_rates(device: torch.device, dtype: torch.dtype) -> speed.Rates:
    return speed.measure_rates(device, dtype, uploads=True)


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
    costly: frozenset[BaseDtype] = frozenset(),
) -> MemoryPlan:
    """Plan for ``machine`` without using it. Raises FitError."""
    machine = _as_allowed(machine, config, spec)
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
        compiles=_expects_compilation(config, spec, work, machine),
        can_be_keeper=_is_existing_run(spec, config),
        earlier_dtype=earlier,
        costly=costly,
    )
    if not (spec.one_byte and spec.lora):
        return plan_memory(machine, work, preferences)
    if not config.forward_only:
        with contextlib.suppress(FitError):
            return plan_memory(machine, work, preferences)
    return plan_memory(machine, work, replace(preferences, forward_only=True, fast_paths=False))


def wants_compilation(config: NodeConfig, work: Workload, run_s: Callable[[], float]) -> bool:
    """Return whether a run whose layers are resident tries to compile them. ``run_s`` gives its uncompiled length."""
    if config.compile is not None:
        return config.compile
    is_large = work.pretrained and work.parameters >= COMPILED_PARAMETERS_MIN
    return config.fast_paths and is_large and run_s() >= COMPILED_RUN_S_MIN


def _expects_compilation(
    config: NodeConfig, spec: RunSpec, work: Workload, machine: DeviceCapabilities
) -> bool:
    plain = MemoryPlan("bf16", "bf16", rows=work.batch)
    return not (spec.one_byte or spec.privacy) and wants_compilation(
        config, work, lambda: spec.train.steps * step_cost(work, plain, machine.rates).total_s
    )


def memory_hardship(config: NodeConfig, spec: RunSpec, work: Workload) -> int:
    """Return 0 if this machine holds the model, 1 if it must stream the layers, and 2 if they do not fit."""
    # With fast integers, the planner may stream a model that a smaller format would hold.
    machine = replace(detect_capabilities(resolve_device(config.device)), fast_integers=False)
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
    dtype = HALF_DTYPES[plan.autocast] if plan.autocast else torch.float32
    rates = speed.measure_rates(device, dtype, uploads=plan.stream_from == "ram" or plan.state_on_host)
    if plan.is_quantized and device.type == "cuda":
        rates = replace(rates, formats={plan.base_dtype: relative_speed(plan.base_dtype, device)})
    bytes_per_s = rates.upload_bytes_per_s if plan.stream_from == "ram" else None
    if plan.stream_from == "disk" and folder is not None:
        try:
            bytes_per_s = speed.read_bytes_per_s(folder)
        except OSError as error:
            log.warning("cannot measure the disk, so the cost of streaming is unknown", reason=str(error))
    cost = step_cost(work, plan, rates, read_bytes_per_s=bytes_per_s or math.inf, is_compiled=is_compiled)
    return cost, bytes_per_s


def _cached_weights(spec: RunSpec) -> Path | None:
    model = spec.model
    if not isinstance(model, HuggingFaceSpec) or model.name is UNSET:
        return None
    folder = hub.downloaded(model.name, None if model.revision is UNSET else model.revision)
    return folder if folder is not None and any(folder.glob("*.safetensors")) else None
