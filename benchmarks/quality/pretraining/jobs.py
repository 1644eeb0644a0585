"""What the members of a replay and the single machine learn."""

from dataclasses import dataclass
from functools import cache
from typing import Protocol

from msgspec import UNSET
from msgspec.structs import replace

from benchmarks.quality.pretraining import workload
from benchmarks.quality.pretraining.team import Team
from benchmarks.quality.pretraining.tiny_team import TinyTeam
from benchmarks.quality.pretraining.workload import HELD_OUT_BYTES, SYMPY, TINY
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.request import RunRequest
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.pretraining import Pretraining, warmup_steps
from gossamer.training.spec.run_spec import RunSpec

STEP_TOKENS = 32
"""Of the tiny model at the real number of steps. One machine's run then has about 40 tokens per parameter."""


class Job(Protocol):
    """Its ``repr`` identifies its stored results."""

    def spec(self, seed: int) -> RunSpec:
        """Return a member's spec. Its steps are those that one machine would need."""

    def team(self, spec: RunSpec, members: int) -> Team: ...


@dataclass(frozen=True, slots=True)
class TinyJob:
    """The tiny Llama learns SymPy's source code."""

    steps: int = 0
    """The real model's, or 0 for the few that the planner gives a model of this size."""

    def spec(self, seed: int) -> RunSpec:
        spec = replace(written_spec(), seed=seed)
        if not self.steps:
            return spec
        rules = Pretraining(parameters=TINY.parameters, width=TINY.width, for_gpus=True)
        return with_steps(spec, rules, self.steps, context=STEP_TOKENS, batch=1)

    def trainer(self, spec: RunSpec, peer: str = "") -> Trainer:
        return workload.trainer_of(spec, peer)

    def team(self, spec: RunSpec, members: int) -> Team:
        return TinyTeam(self.trainer(spec), members)


def with_steps(spec: RunSpec, rules: Pretraining, steps: int, *, context: int, batch: int) -> RunSpec:
    """Return a spec from scratch with that many steps of this size, and the rates that the planner gives as many."""
    assert isinstance(spec.model, HuggingFaceSpec)
    optimizer = replace(rules.muon(steps), warmup_steps=warmup_steps(steps))
    train = replace(spec.train, steps=steps, batch=batch, accumulate=UNSET)
    return replace(spec, model=replace(spec.model, context=context), train=train, optimizer=optimizer)


@cache
def written_spec() -> RunSpec:
    """Return the spec that ``gossamer train new`` writes for the tiny model."""
    request = RunRequest(
        name="pretraining",
        model=str(TINY.folder()),
        data=SYMPY.file(),
        from_scratch=True,
        share_data=True,
        sized_for="gpu",
        traffic=0,
    )
    spec = plan_run(request, NodeConfig(device="cpu"), lambda _: None).spec
    return replace(spec, data=replace(spec.data, held_out_bytes=HELD_OUT_BYTES))
