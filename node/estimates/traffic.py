"""Estimates the most that a member of a run sends and writes. Slow links merge less often."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.common.formatting import format_bytes
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.estimates.daily_costs import DailyCosts, merge_traffic, merges_in_run
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.home.config import NodeConfig
from gossamer.node.rules.recipe import Recipe
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes that one member sends. It receives as many."""

    per_merge: int
    total: int
    per_day: int | None
    """None unless the run is known to last longer than a day."""
    written_per_day: int | None
    """The bytes that it writes to its disk, in such a run."""

    @classmethod
    def of(cls, spec: RunSpec, trained: int, duration_s: float | None, config: NodeConfig) -> Traffic | None:
        """Return None if the run sends no pseudo-gradients, or has no planned length."""
        if spec.is_custom or not isinstance(spec.outer, NesterovSpec):
            return None
        recipe = Recipe.of(spec)
        shards = spec.model_shards
        values = trained // shards
        shape = MergeShape(
            (FP32.size_bytes(values),) * shards,
            updates=(UPDATE_CODECS[spec.outer.wire].size_bytes(values),) * shards,
            states=(recipe.outer.state_bytes(values),) * shards,
            shards=tuple((shard,) for shard in range(shards)),
            rules=recipe,
        )
        budget = WriteBudget(config.disk_bytes_per_day_max, trained)
        budget.run_s = duration_s or 0.0
        per_merge, daily = merge_traffic(shape), DailyCosts.of(spec, shape, budget)
        total = round(per_merge * merges_in_run(spec, shape, budget))
        return cls(per_merge, total, daily.sent if daily else None, daily.written if daily else None)

    @property
    def daily(self) -> DailyCosts | None:
        return (
            DailyCosts(self.per_day, self.written_per_day) if self.per_day and self.written_per_day else None
        )

    def total_text(self) -> str:
        return f"up to {format_bytes(self.total)} each way in the whole run; less on slow links"

    def row(self) -> tuple[str, str]:
        return ("per day", str(self.daily)) if self.daily else ("traffic", self.total_text())

    def keeper_text(self, spec: RunSpec) -> str:
        """A keeper receives the result of each merge, but no inputs."""
        size = (self.per_day or self.total) / (spec.merge.replicas + 1)
        return f"up to {format_bytes(size)} of downloads {'a day' if self.per_day else 'in the whole run'}"
