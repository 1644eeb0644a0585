"""The swarms of the table and their specs."""

from dataclasses import dataclass

from benchmarks.quality.worth.gpu_spec import gpu_spec
from benchmarks.quality.worth.workloads import (
    FULL,
    LONG,
    SCRATCH,
    SHORT,
    Workload,
    parameters_of,
    sized,
)
from gossamer.training.spec.defaults import default_run, fine_tuning_run
from gossamer.training.spec.models import GptSpec
from gossamer.training.spec.run_spec import RunSpec

ADAPTER_VALUES_8B = 41_943_040
"""Rank-16 adapters on all linear layers of Llama 3 8B."""
TOKENS_PER_S_8B = 1700
"""The assumed speed of a GPU that trains them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    workload: Workload
    variant: str
    title: str
    speeds: tuple[float, ...] = (1.0,) * 4
    """One per member, relative to the single machine."""
    step_s: float = 0.1
    """The duration of a step at speed 1."""
    merged_values: int = 0
    """If set, merges cost the bytes of a model with this many trained values."""
    seeds: tuple[int, ...] = (1, 2)

    @property
    def name(self) -> str:
        return f"{self.workload.name}/{self.variant}"

    @property
    def alone_s(self) -> float:
        return self.spec(1).train.steps * self.step_s

    def spec(self, seed: int) -> RunSpec:
        if self.workload.conversations:
            return gpu_spec(self.workload, seed=seed)
        return sized(_default_spec(self.workload), self.workload, steps=self.workload.steps, seed=seed)


def _default_spec(workload: Workload) -> RunSpec:
    if isinstance(workload.model, GptSpec):
        return default_run("worth")
    return fine_tuning_run(
        "worth",
        model=workload.model,
        source=workload.source,
        parameters=parameters_of(workload),
        accelerated=True,
    )


def _on_gpus(
    workload: Workload, *slowdowns: int, step_tokens: int = 2048, seeds: tuple[int, ...] = (1,)
) -> Row:
    """Steps and merges take as long as an 8B model's with ``step_tokens``."""
    return Row(
        workload=workload,
        variant="-".join(map(str, slowdowns)),
        title=", ".join("1" if each == 1 else f"1/{each}" for each in slowdowns),
        speeds=tuple(1 / each for each in slowdowns),
        step_s=step_tokens / TOKENS_PER_S_8B,
        merged_values=ADAPTER_VALUES_8B,
        seeds=seeds,
    )


PUBLISHED_ROWS = (
    _on_gpus(LONG, 1, 1, 1, 1, seeds=(1, 2)),
    _on_gpus(LONG, 1, 6, 6),
    _on_gpus(SHORT, 1, 1, 1, 1, step_tokens=512),
)
ROWS = (
    *PUBLISHED_ROWS,
    # The reduced model trains fewer parameters than the whole one.
    Row(workload=FULL, variant="4", title="1, 1, 1, 1", merged_values=14_067_712),
    Row(workload=SCRATCH, variant="4", title="1, 1, 1, 1"),
)
