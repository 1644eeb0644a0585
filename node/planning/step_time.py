"""Finds out how long one training step takes on this machine.

Real steps are timed if the model's weights are here and a few steps fit in the time allowed. Otherwise the
time is estimated from the model's size and the device's speed at multiplying and at launching kernels.
A run that will be compiled is timed that way if its length depends on the result, and estimated otherwise.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.base.execution_plan import measure_cost, plan_execution
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.epoch import SAMPLE_SPEC, sample_in, save_sample
from gossamer.node.trainer.compiling import compile_model, record_passes, wants_compilation
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.documents import Text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.compiler import compiler_obstacle
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.speed import TIMED_CALLS_MIN, median_s
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.step_cost import is_itemized
from gossamer.training.inner.tasks import TaskData, load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

LOAD_PARAMETERS_PER_S = 100e6
"""A cautious guess at how fast weights are read and converted."""
STEPS_MIN = 1 + TIMED_CALLS_MIN
"""The first step warms up."""


@dataclass(frozen=True, slots=True)
class LocalModel:
    """What this machine has of a Hugging Face model."""

    pretrained: Pretrained
    folder: Path | None
    """It may lack the weights. With None, steps are timed on random ones."""


@dataclass(frozen=True, slots=True)
class Effort:
    timed_s: float
    """Steps are timed for at least this long."""
    total_s_max: float
    """No step is taken if loading the model and STEPS_MIN steps are predicted to need longer."""
    run_s: float | None = None
    """The time that the run is to fill, if its steps are not known yet."""
    micro_batches_max: int | None = None
    """Only this many are timed of a step of adapters, whose update takes little time."""


BRIEF = Effort(timed_s=0.2, total_s_max=15.0, micro_batches_max=16)
SIZING = Effort(timed_s=1.0, total_s_max=600.0)
TIMING_SHARE_MAX = 0.1


def effort_for(run_s: float) -> Effort:
    """Return the effort for a run whose length depends on the result."""
    return Effort(timed_s=3.0, total_s_max=max(300.0, TIMING_SHARE_MAX * run_s), run_s=run_s)


class StepTime(msgspec.Struct, frozen=True, tag=True):
    seconds: float
    device: str
    is_timed: bool
    """False for an estimate from the model's size."""


def step_time(
    spec: RunSpec,
    data: DataLocation,
    model: LocalModel | None,
    folder: Path,
    effort: Effort,
    config: NodeConfig,
) -> StepTime:
    """Return the time of a step. ``folder`` is the one given to ``measure_epoch``.

    Raises FitError if the model does not fit in memory, and DataError if a classifier's data is unusable.
    """
    return step_times(spec, [spec.train.batch], data, model, folder, effort, config)[0]


def step_times(
    spec: RunSpec,
    batches: Sequence[int],
    data: DataLocation,
    model: LocalModel | None,
    folder: Path,
    effort: Effort,
    config: NodeConfig,
) -> list[StepTime]:
    """Like ``step_time``, for ``batches`` of at most ``train.batch`` sequences. The model is loaded once."""
    model_config = None if model is None else model.pretrained.config
    device = resolve_device(config.device)
    if config.threads:
        torch.set_num_threads(config.threads)
    base = None if model is None else model.folder
    config = replace(config, base_path=base)
    plan, work = plan_execution(config, spec, model_config), workload_of(spec, model_config)
    if plan is None or work is None:
        return _timed(spec, load_data(spec, data), batches, None, None, effort, config)

    def compiles(eager_s: float) -> bool:
        steps = effort.run_s / eager_s if effort.run_s else spec.train.steps
        return wants_compilation(config, work, plan, device, steps) and not compiler_obstacle(device)

    def estimated(*, is_compiled: bool) -> list[float]:
        sized = (dataclasses.replace(work, batch=batch) for batch in batches)
        return [measure_cost(each, plan, device, base, is_compiled=is_compiled)[0].total_s for each in sized]

    estimates = estimated(is_compiled=False)
    is_quick = work.parameters / LOAD_PARAMETERS_PER_S + STEPS_MIN * sum(estimates) <= effort.total_s_max
    if len(batches) == 1 and is_itemized(plan) and compiles(estimates[0]):
        estimates = estimated(is_compiled=True)
        is_quick = is_quick and effort.run_s is not None
    if is_quick and not plan.forward_only:
        parts = list(batches)
        if work.frozen and effort.micro_batches_max:
            parts = [min(batch, plan.rows * effort.micro_batches_max) for batch in batches]
        # The weights may be missing or damaged, which the node reports when it starts.
        with _freeing(device), contextlib.suppress(GossamerError, torch.OutOfMemoryError):
            times = _timed(*_on_sample(spec, work, folder), parts, model, plan, effort, config, compiles)
            return [
                replace(time, seconds=time.seconds * (batch / part))
                for time, batch, part in zip(times, batches, parts, strict=True)
            ]
    return [StepTime(seconds, device.type, is_timed=False) for seconds in estimates]


@contextlib.contextmanager
def _freeing(device: torch.device) -> Iterator[None]:
    """Later plans must see the memory as free."""
    try:
        yield
    finally:
        if device.type != "cpu":
            release_unused_models(device)


def _on_sample(spec: RunSpec, work: Workload, folder: Path) -> tuple[RunSpec, TaskData]:
    """Return a spec and a little data that give steps of the same cost as ``spec``."""
    filler = [f"{number} is one more than {number - 1}. " * work.context for number in range(20)]
    if isinstance(spec.model, GptSpec):
        return spec, Corpus.of([text.encode() for text in filler])
    assert isinstance(spec.model, HuggingFaceSpec)
    location = sample_in(folder, spec)
    if location.path is None or not location.path.exists():
        location = save_sample((Text(text[: 4 * work.context]) for text in filler), folder, spec)
    # The task checks the parameter count, which a spec accepts only together with a hash of the files.
    model = replace(spec.model, files="0" * 64, files_bytes=1, parameters=work.parameters)
    return replace(spec, model=model, data=SAMPLE_SPEC), location


def _timed(
    spec: RunSpec,
    data: TaskData,
    batches: Sequence[int],
    model: LocalModel | None,
    plan: MemoryPlan | None,
    effort: Effort,
    config: NodeConfig,
    compiles: Callable[[float], bool] = lambda eager_s: False,
) -> list[StepTime]:
    pretrained, folder = (model.pretrained, model.folder) if model else (None, None)
    if pretrained and folder:
        pretrained.weights_in(folder)
    trainer = Trainer.build(spec, data, device=config.device, plan=plan, pretrained=pretrained, folder=folder)
    times = []
    for batch in batches:
        trainer.spec = replace(spec, train=replace(spec.train, batch=batch))
        seconds = median_s(lambda: trainer.run_slice(1), effort.timed_s)
        if effort.run_s and compiles(seconds):
            compile_model(trainer, config)
            seconds = median_s(lambda: trainer.run_slice(1), effort.timed_s)
        if plan and plan.records and not (spec.one_byte or trainer.graphs.is_on):
            record_passes(trainer)
            seconds = median_s(lambda: trainer.run_slice(1), effort.timed_s)
        times.append(seconds)
    return [StepTime(seconds, trainer.device.type, is_timed=True) for seconds in times]
