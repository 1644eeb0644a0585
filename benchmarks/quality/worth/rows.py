"""The swarms of the table, their recipes, and the worth that each should reach."""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.quality.worth.gpu_spec import gpu_spec
from benchmarks.quality.worth.workloads import (
    CHAT_1000,
    CHAT_4000,
    CODE_14M,
    FULL,
    SCRATCH,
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
    """A swarm. Its target is the lower of ``worth_min`` and ``data_parallel_share_min``, if either is set."""

    workload: Workload
    variant: str
    title: str
    speeds: tuple[float, ...] = (1.0,) * 4
    """One per member, relative to the single machine."""
    step_s: float = 0.1
    """The duration of a step at speed 1."""
    length: int = 1
    """The run's steps, as a multiple of the workload's."""
    merged_values: int = 0
    """Merges are padded to the size that they have with this many trained parameters."""
    worth_min: float | None = None
    data_parallel_share_min: float | None = None

    @property
    def name(self) -> str:
        return f"{self.workload.name}/{self.variant}"

    @property
    def has_data_parallel(self) -> bool:
        """Whether data-parallel training is measured for this row. It needs a costly sweep of its own."""
        return self.speeds == (1.0,) * 4 and self.workload not in (FULL, SCRATCH)

    def spec(self, seed: int) -> RunSpec:
        if self.workload.conversations:
            return gpu_spec(self.workload, seed=seed)
        recipe = _default_recipe(self.workload)
        return sized(recipe, self.workload, steps=self.length * self.workload.steps, seed=seed)


def _default_recipe(workload: Workload) -> RunSpec:
    if isinstance(workload.model, GptSpec):
        return default_run("worth")
    return fine_tuning_run(
        "worth",
        model=workload.model,
        source=workload.source,
        parameters=parameters_of(workload),
        accelerated=True,
    )


def _on_gpus(workload: Workload, *, worth_min: float) -> Row:
    return Row(
        workload=workload,
        variant="4",
        title="4 members",
        step_s=workload.batch * workload.model.context / TOKENS_PER_S_8B,
        merged_values=ADAPTER_VALUES_8B,
        worth_min=worth_min,
        data_parallel_share_min=0.9,
    )


def _four(workload: Workload) -> Row:
    # The reduced model trains fewer parameters than the whole one.
    merged_values = 14_067_712 if workload is FULL else 0
    return Row(workload=workload, variant="4", title="4 members", merged_values=merged_values)


def _alone(workload: Workload) -> Row:
    # At twice the length, the tuned machine's runs bracket a worth between 0.5 and 2.
    return replace(_four(workload), variant="1", title="1 member, twice the steps", speeds=(1.0,), length=2)


UNEVEN_SPEEDS = (1.0, 1.0, 0.5, 0.1)

_HEADLINE = _on_gpus(CHAT_4000, worth_min=2.6)
GPU_ROWS = (
    _HEADLINE,
    replace(_HEADLINE, variant="slow", title="4 members, steps 8 times as long", step_s=8 * _HEADLINE.step_s),
    _on_gpus(CHAT_1000, worth_min=1.9),
)
SMALL_STEP_ROWS = (
    _alone(CODE_14M),
    Row(workload=CODE_14M, variant="2", title="2 members", speeds=(1.0,) * 2, worth_min=1.7),
    replace(_four(CODE_14M), worth_min=3.0, data_parallel_share_min=0.9),
    Row(
        workload=CODE_14M,
        variant="uneven",
        title="4 members of speeds 1, 1, 0.5 and 0.1",
        speeds=UNEVEN_SPEEDS,
        worth_min=0.75 * sum(UNEVEN_SPEEDS),
    ),
    Row(workload=CODE_14M, variant="8", title="8 members", speeds=(1.0,) * 8),
    # Merges at a fixed interval of 30 and 15 steps reach these worths.
    replace(_four(FULL), worth_min=1.15),
    replace(_four(SCRATCH), worth_min=1.42),
)
"""These run only on request. Their small steps favor a swarm, so compare them only with each other."""
ROWS = (*GPU_ROWS, *SMALL_STEP_ROWS)
