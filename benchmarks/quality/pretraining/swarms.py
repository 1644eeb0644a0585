"""The swarms of the benchmark, and their specs for the real model and for the tiny one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache

from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.merge.real_size.cases import MILLIONS, Case
from benchmarks.quality.pretraining.workload import HELD_OUT_BYTES, TINY, Llama, code_for
from benchmarks.quality.trials import with_overrides
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import RunRequest
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.pretraining import TOKENS_PER_PARAMETER
from gossamer.training.spec.recommended import merge_steps
from gossamer.training.spec.run_spec import RunSpec, spec_from_fields

REAL_TOKENS_PER_S = 40_900
"""An RTX 4090 on a 360M model, by the trace of ``benchmarks.throughput.pretraining_estimate``."""
ALONE_S = TOKENS_PER_PARAMETER * MILLIONS * 1e6 / REAL_TOKENS_PER_S


@dataclass(frozen=True, slots=True)
class Member:
    slowdown: int = 1
    """How many times as long its steps take as the single machine's."""
    up_mbit: float = 20.0


@dataclass(frozen=True, slots=True)
class Swarm:
    """Everything that determines when merges happen."""

    members: tuple[Member, ...]
    is_public: bool = False
    has_recipe_4: bool = False
    latency_s: float = 0.03
    visit_s: float = 0.0
    """The time after which a member leaves and another joins, or 0 if all stay."""
    bytes_per_day: float = 0.0
    """Each member's limit on its uploads and on its downloads, or 0."""
    budget_gb: float = field(default=0.0, repr=False)
    """The run's traffic budget, or 0. Stored results identify it by the spec."""
    millions: int = MILLIONS
    """The size of the real model."""
    alone_s: float = ALONE_S
    """The time in which one machine reads the usual tokens."""

    @property
    def machines(self) -> float:
        return sum(1 / member.slowdown for member in self.members)

    def real_spec(self) -> RunSpec:
        return self._with_rules(Case("join", size=self.millions, budget=self.budget_gb).spec)

    def tiny_spec(
        self, seed: int, changes: Sequence[str] = (), *, model: Llama = TINY, is_continued: bool = False
    ) -> RunSpec:
        """Return the spec that ``gossamer train new`` writes for ``model``, with the real model's outer step."""
        spec = self._with_rules(written_spec(model, is_continued=is_continued))
        spec = replace(spec, outer=self.real_spec().outer)
        return with_overrides(spec, [f"seed={seed}", *changes])

    def _with_rules(self, spec: RunSpec) -> RunSpec:
        spec = _as_recipe_4(spec) if self.has_recipe_4 else spec
        return for_strangers(spec) if self.is_public else spec


def _as_recipe_4(spec: RunSpec) -> RunSpec:
    """Return ``spec`` with that recipe's merges and decay. The model and the peak rates stay."""
    fields = {"name": spec.name, "recipe": 4, "model": {"kind": "huggingface", "from_scratch": True}}
    earlier = spec_from_fields(fields, origin="of recipe 4")
    final_rate = earlier.optimizer.min_rate_fraction
    return replace(
        spec,
        recipe=4,
        outer=earlier.outer,
        optimizer=replace(spec.optimizer, decay_share=UNSET, min_rate_fraction=final_rate),
        exchange=replace(spec.exchange, every_steps=merge_steps(spec.train.steps)),
    )


@cache
def written_spec(model: Llama, *, is_continued: bool) -> RunSpec:
    request = RunRequest(
        name="pretraining",
        model=str(model.folder()),
        data=code_for(is_continued=is_continued).file(),
        full=is_continued,
        from_scratch=not is_continued,
        share_data=True,
        sized_for="gpu",
        traffic=0,
    )
    spec = plan_run(request, NodeConfig(device="cpu"), lambda _: None).spec
    return replace(spec, data=replace(spec.data, held_out_bytes=HELD_OUT_BYTES))
