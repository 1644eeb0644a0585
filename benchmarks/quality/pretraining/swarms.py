"""The swarms of the benchmark, and their specs for the real model."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from benchmarks.merge.real_size.cases import MILLIONS, Case
from gossamer.training.spec.defaults import for_strangers
from gossamer.training.spec.pretraining import SHARDS, TOKENS_PER_PARAMETER
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import UpdateWire

REAL_TOKENS_PER_S = 40_900
"""An RTX 4090 on a 360M model, according to ``benchmarks.throughput.table``."""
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
    latency_s: float = 0.03
    visit_s: float = 0.0
    """The time after which a member leaves and another joins, or 0 if all stay."""
    budget_gb: float = field(default=0.0, repr=False)
    """The run's traffic budget, or 0. Stored results identify it and the next two fields by the spec."""
    shards: int = field(default=SHARDS, repr=False)
    wire: UpdateWire = field(default="sign", repr=False)
    millions: int = MILLIONS
    """The size of the real model."""
    alone_s: float = ALONE_S
    """The time in which one machine reads the usual tokens."""

    @property
    def machines(self) -> float:
        return sum(1 / member.slowdown for member in self.members)

    def real_spec(self) -> RunSpec:
        spec = Case("join", size=self.millions, budget=self.budget_gb, shards=self.shards).spec
        return self._with_rules(replace(spec, outer=replace(spec.outer, wire=self.wire)))

    def with_real_merges(self, spec: RunSpec) -> RunSpec:
        """Give the spec of a smaller model the real one's outer step, and this swarm's rules."""
        return replace(self._with_rules(spec), outer=self.real_spec().outer)

    def _with_rules(self, spec: RunSpec) -> RunSpec:
        return for_strangers(spec) if self.is_public else spec
