"""Times real steps, and measures their memory, beside the planner's estimates."""

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import torch

from gossamer.node.base.execution_plan import measure_cost
from gossamer.node.gpu_report.forms import adapter_forms, attempted
from gossamer.node.gpu_report.lines import Line
from gossamer.node.gpu_report.synthetic import SyntheticRun, adapter_spec, pretraining_spec
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.devices.speed import median_s
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import Preferences, plan_memory
from gossamer.training.models.sized_model import shape_for
from gossamer.training.spec.sizes import size_text

SIZES = (360_000_000, 135_000_000)
"""Adapters are timed with the first, and pretraining with the first that fits."""
VOCABULARY, ADAPTER_CONTEXT = 49_152, 1024
TIMED_S = 3.0
GIB = 1 << 30


def time_adapters(device: torch.device, folder: Path) -> Iterator[Line]:
    run = SyntheticRun.of(adapter_spec(ADAPTER_CONTEXT), shape_for(SIZES[0], VOCABULARY).config(), folder)
    for name, preferences in adapter_forms(device):
        yield attempted(name, device, partial(_time_steps, run, device, preferences))


def time_pretraining(device: torch.device, folder: Path, *, is_compiled: bool) -> Iterator[Line]:
    if is_compiled and (obstacle := compiler_obstacle(device)):
        yield Line(obstacle.what, "warn" if obstacle.fix else "skip", obstacle.why, obstacle.fix)
        return
    for size in SIZES:
        shape = shape_for(size, VOCABULARY)
        run = SyntheticRun.of(pretraining_spec(shape), shape.config(), folder)
        with contextlib.suppress(FitError):
            plan_memory(detect_capabilities(device), run.work)
            break
    yield attempted(size_text(size), device, partial(_time_steps, run, device, Preferences(), is_compiled))


def _time_steps(
    run: SyntheticRun, device: torch.device, preferences: Preferences, is_compiled: bool = False
) -> Line:
    machine, work = detect_capabilities(device), run.work
    plan = plan_memory(machine, work, preferences)
    cost, _ = measure_cost(work, plan, device, run.folder, is_compiled=is_compiled)
    trainer = run.trainer(device, plan)
    if is_compiled and (reason := trainer.compile(only_if_faster=False)):
        return Line("not compiled, so long runs are slower", "warn", reason)
    unrecorded = trainer.record(only_if_faster=True) if plan.records else None
    graphs = f"; no CUDA graphs, because {unrecorded}" if unrecorded else "; as CUDA graphs" * plan.records
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
    step_s = median_s(lambda: trainer.run_slice(1), TIMED_S)
    trainer.evaluate(trainer.read(), bytes_max=1)
    estimate = memory_needed(machine, work, plan)
    return Line(
        f"{cost.tokens / step_s:,.0f} tokens/s (estimated {cost.tokens / cost.total_s:,.0f}),"
        f" peak memory {_peak_memory(device)} (estimated {estimate / GIB:.1f} GiB); {plan.summary}{graphs}"
    )


def _peak_memory(device: torch.device) -> str:
    if device.type == "cuda":
        used, reserved = torch.cuda.max_memory_allocated(device), torch.cuda.max_memory_reserved(device)
        return f"{used / GIB:.1f} GiB of {reserved / GIB:.1f} reserved"
    if device.type == "mps":  # It records no peak, but keeps what it has allocated.
        return f"{torch.mps.driver_allocated_memory() / GIB:.1f} GiB"
    return "unknown"
