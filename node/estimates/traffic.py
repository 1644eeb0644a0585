"""Estimates the most that a member of a run sends and writes. Slow links merge less often."""

from dataclasses import dataclass

from gossamer.common.formatting import format_bytes, format_decimal_bytes, rough_duration
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.estimates.daily_costs import DailyCosts, merge_traffic, merges_in_run
from gossamer.node.estimates.traffic_budget import MERGES_SHARE_MIN, WINDOW_S, TrafficBudget
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.home.config import UPLINK_SHARE, NodeConfig
from gossamer.node.rules.merge_rules import RunMergeRules
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec


@dataclass(frozen=True, slots=True)
class BudgetUse:
    """How a run compares with its traffic budget. Amounts are for both directions together, in 30 days."""

    bytes_max: int
    used: int | None = None
    """Includes the first download. None if the run's duration is unknown."""
    interval_s: float | None = None
    """The time between merges, if the budget lengthens it."""
    is_too_small: bool = False


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes that one member sends. It receives as many."""

    per_merge: int
    total: int
    per_day: int | None
    """None unless the run is known to last longer than a day."""
    written_per_day: int | None
    """The bytes that it writes to its disk, in such a run."""
    budget: BudgetUse | None = None

    @classmethod
    def of(
        cls, spec: RunSpec, trained: int, duration_s: float | None, config: NodeConfig, *, parameters: int = 0
    ) -> Traffic | None:
        """Return None if the run sends no pseudo-gradients, or has no planned length."""
        if spec.is_custom or not isinstance(spec.outer, NesterovSpec):
            return None
        rules = RunMergeRules.of(spec)
        shards = spec.model_shards
        values = trained // shards
        shape = MergeShape(
            (FP32.size_bytes(values),) * shards,
            updates=(UPDATE_CODECS[spec.outer.wire].size_bytes(values),) * shards,
            states=(rules.outer.state_bytes(values),) * shards,
            shards=tuple((shard,) for shard in range(shards)),
            rules=rules,
        )
        budget = WriteBudget(config.disk_bytes_per_day_max, trained)
        budget.run_s = duration_s or 0.0
        traffic = TrafficBudget.of(spec, trained, parameters)
        per_merge, daily = merge_traffic(shape), DailyCosts.of(spec, shape, budget, traffic)
        total = round(per_merge * merges_in_run(spec, shape, budget, traffic))
        use = _budget_use(traffic, shape, budget) if traffic else None
        return cls(per_merge, total, daily.sent if daily else None, daily.written if daily else None, use)

    @property
    def daily(self) -> DailyCosts | None:
        return (
            DailyCosts(self.per_day, self.written_per_day) if self.per_day and self.written_per_day else None
        )

    def total_text(self) -> str:
        return f"up to {format_bytes(self.total)} each way in the whole run; less on slow links"

    def row(self) -> tuple[str, str]:
        return ("per day", str(self.daily)) if self.daily else ("traffic", self.total_text())

    def budget_rows(self) -> list[tuple[str, str]]:
        if (use := self.budget) is None:
            return []
        limit = f"{format_decimal_bytes(use.bytes_max)} in 30 days"
        if use.used is None:
            return [("budget", f"{limit}, both directions together")]
        used = format_decimal_bytes(use.used)
        rows = [("budget", f"{limit}; a member moves up to {used}, both directions and downloads together")]
        if use.is_too_small:
            rows.append(
                ("slowed", "the downloads alone need about all of that budget, so merges are very rare")
            )
        elif use.interval_s:
            mbit = 8e-6 * self.per_merge / use.interval_s / UPLINK_SHARE
            pace = f"a merge every {rough_duration(use.interval_s)} at this run's duration"
            uplink = f"{float(f'{mbit:.2g}'):g} Mbit/s"
            rows.append(("slowed", f"the budget allows {pace}; uplinks above {uplink} would allow more"))
        return rows

    def keeper_text(self, spec: RunSpec) -> str:
        """A keeper receives the result of each merge, but no inputs."""
        size = (self.per_day or self.total) / (spec.merge.replicas + 1)
        return f"up to {format_bytes(size)} of downloads {'a day' if self.per_day else 'in the whole run'}"


def _budget_use(traffic: TrafficBudget, shape: MergeShape, writes: WriteBudget) -> BudgetUse:
    spec, run_s = traffic.spec, writes.run_s
    if not run_s:
        return BudgetUse(traffic.bytes_max)
    merges, share = merges_in_run(spec, shape, writes, traffic), min(1.0, WINDOW_S / run_s)
    is_slowed = merges < merges_in_run(spec, shape, writes, None)
    return BudgetUse(
        traffic.bytes_max,
        used=round(2 * merge_traffic(shape) * merges * share + traffic.downloads(spec.train.steps * share)),
        interval_s=run_s / merges if is_slowed else None,
        is_too_small=traffic.left(run_s, spec.train.steps / run_s) < MERGES_SHARE_MIN * traffic.bytes_max,
    )
