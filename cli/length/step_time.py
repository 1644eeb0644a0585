"""Finds out how long one training step takes on this machine.

Real steps are timed if the model's weights are here and a few steps fit in the time allowed. Otherwise the
time is estimated from the model's size and the speed of a matrix product. Nothing is downloaded.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
from msgspec.structs import replace

from gossamer.cli.length.epoch import SAMPLE_SPEC, sample_in, save_sample
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.config import NodeConfig
from gossamer.node.model.execution_plan import plan_execution
from gossamer.node.time_remaining import sequences_per_step
from gossamer.training.data.corpus import Corpus, DataLocation
from gossamer.training.data.documents import Text
from gossamer.training.inner.memory_plan import MemoryPlan, Workload, workload_of
from gossamer.training.inner.precision import HALF_DTYPES
from gossamer.training.inner.tasks import TaskData, build_task, load_data
from gossamer.training.inner.trainer import Trainer, init_generator, resolve_device
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

LOAD_PARAMETERS_PER_S = 100e6
"""A cautious guess at how fast weights are read and converted."""
STEPS_MIN = 3
"""One step to warm up, and two to time."""
PRODUCT_SHARE = 0.6
"""The share of a large matrix product's speed that a training step is assumed to reach."""
PRODUCT_SIZE_CPU, PRODUCT_SIZE_GPU = 512, 2048
PRODUCT_S = 0.05


@dataclass(frozen=True, slots=True)
class LocalModel:
    """What this machine has of a Hugging Face model."""

    pretrained: Pretrained
    folder: Path
    """It may lack the weights."""


@dataclass(frozen=True, slots=True)
class Effort:
    timed_s: float
    """Steps are timed for at least this long."""
    total_s_max: float
    """No step is taken if loading the model and STEPS_MIN steps are predicted to need longer."""


BRIEF = Effort(timed_s=0.2, total_s_max=15.0)
CAREFUL = Effort(timed_s=3.0, total_s_max=60.0)


@dataclass(frozen=True, slots=True)
class StepTime:
    seconds: float
    device: str
    is_timed: bool
    """False for an estimate from the model's size."""


def step_time(
    spec: RunSpec, data: DataLocation, model: LocalModel | None, folder: Path, effort: Effort
) -> StepTime:
    """Return the time of a step. ``folder`` is the one given to ``measure_epoch``.

    Raises FitError if the model does not fit in memory, and DataError if a classifier's data is unusable.
    """
    config = None if model is None else model.pretrained.config
    device = resolve_device("auto")
    plan, work = plan_execution(NodeConfig(), spec, config), workload_of(spec, config)
    if plan is None or work is None:
        return _timed(spec, load_data(spec, data), None, None, effort)
    estimate_s = _operations(spec, work, plan) / (PRODUCT_SHARE * _operations_per_s(device, plan))
    if work.parameters / LOAD_PARAMETERS_PER_S + STEPS_MIN * estimate_s <= effort.total_s_max:
        # The weights may be missing or damaged, which the node reports when it starts.
        with contextlib.suppress(GossamerError, torch.OutOfMemoryError):
            return _timed(*_on_sample(spec, work, folder), model, plan, effort)
    return StepTime(estimate_s, device.type, is_timed=False)


def _on_sample(spec: RunSpec, work: Workload, folder: Path) -> tuple[RunSpec, TaskData]:
    """Return a spec and a little data that give steps of the same cost as ``spec``."""
    filler = [f"{number} is one more than {number - 1}. " * work.context for number in range(20)]
    if isinstance(spec.model, GptSpec):
        return spec, Corpus.of([text.encode() for text in filler])
    assert isinstance(spec.model, HuggingFaceSpec)
    location = sample_in(folder)
    if location.path is None or not location.path.exists():
        location = save_sample((Text(text[: 4 * work.context]) for text in filler), folder)
    # The task checks the parameter count, which a spec accepts only together with a hash of the files.
    model = replace(spec.model, files="0" * 64, files_bytes=1, parameters=work.parameters)
    return replace(spec, model=model, data=SAMPLE_SPEC), location


def _timed(
    spec: RunSpec, data: TaskData, model: LocalModel | None, plan: MemoryPlan | None, effort: Effort
) -> StepTime:
    if model is not None:
        model.pretrained.weights_in(model.folder)
    ACTIVITY.set("timing a few training steps")
    device = resolve_device("auto")
    task = build_task(
        spec,
        data,
        part=None,
        seed=b"",
        generator=init_generator(spec, ""),
        device=device,
        pretrained=None if model is None else model.pretrained,
        folder=None if model is None else model.folder,
        base_dtype="fp32" if plan is None else plan.base_dtype,
    )
    trainer = Trainer(spec, data, run=b"", peer="", part=None, device="auto", task=task, plan=plan)
    return StepTime(_median_s(lambda: trainer.run_slice(1), effort.timed_s), device.type, is_timed=True)


def _operations(spec: RunSpec, work: Workload, plan: MemoryPlan) -> float:
    """Return the floating-point operations of a step: two per parameter and token for each pass over the model."""
    passes = 2 + (not work.frozen) + plan.checkpoint_activations
    return 2.0 * passes * work.parameters * work.context * sequences_per_step(spec)


def _operations_per_s(device: torch.device, plan: MemoryPlan) -> float:
    size = PRODUCT_SIZE_CPU if device.type == "cpu" else PRODUCT_SIZE_GPU
    dtype = HALF_DTYPES[plan.autocast] if plan.autocast else torch.float32
    matrix = torch.ones(size, size, device=device, dtype=dtype)
    # Reading a value waits for the device.
    return 2 * size**3 / _median_s(lambda: (matrix @ matrix)[0, 0].item(), PRODUCT_S)


def _median_s(call: Callable[[], object], total_s: float) -> float:
    """Return the median time of ``call``, repeated for at least ``total_s`` after a first call that is not counted."""
    call()
    times: list[float] = []
    began_s = time.perf_counter()
    while len(times) < STEPS_MIN - 1 or time.perf_counter() - began_s < total_s:
        before_s = time.perf_counter()
        call()
        times.append(time.perf_counter() - before_s)
    return statistics.median(times)
