"""Estimates what a member of a long run sends and writes in a day. No I/O."""

from dataclasses import dataclass

from gossamer.common.formatting import format_bytes
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.estimates.traffic_budget import TrafficBudget
from gossamer.node.estimates.write_budget import CHECKPOINT_S_MIN, DAY_S, WriteBudget
from gossamer.node.estimates.write_sizes import best_merge_writes, checkpoint_writes, merge_writes
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import WhitenedSpec

CHECKPOINT_BYTES_PER_VALUE, WHITENED_BYTES_PER_VALUE = 12, 24
BEST_MERGES_PER_DAY = 200
"""The most that the spacing of the held-out curve leaves, on the first day."""


def paces_merges_by_writes(spec: RunSpec) -> bool:
    return spec.schedule.preset == "adaptive"


def merge_traffic(shape: MergeShape) -> int:
    """Return the most that a member sends: its input to each replica, and its share of the sums to all members."""
    return (shape.rules.replicas + 1) * shape.merge_bytes


def merges_in_run(
    spec: RunSpec, shape: MergeShape, budget: WriteBudget, traffic: TrafficBudget | None
) -> float:
    """Return the most merges that the schedule and the budgets for writes and traffic allow."""
    interval_s = budget.merge_interval_s(merge_writes(shape)) if paces_merges_by_writes(spec) else 0.0
    if traffic and budget.run_s:
        rate = traffic.merge_bytes_per_s(budget.run_s, spec.train.steps / budget.run_s)
        interval_s = max(interval_s, 2 * merge_traffic(shape) / rate)
    return min(shape.rules.last_point, budget.run_s / interval_s) if interval_s else shape.rules.last_point


@dataclass(frozen=True, slots=True)
class DailyCosts:
    sent: int
    written: int

    @classmethod
    def of(
        cls, spec: RunSpec, shape: MergeShape, budget: WriteBudget, traffic: TrafficBudget | None
    ) -> DailyCosts | None:
        """Return None unless the run is known to last longer than a day."""
        if spec.is_custom or budget.run_s <= DAY_S:
            return None
        merges, weights = (
            merges_in_run(spec, shape, budget, traffic) * DAY_S / budget.run_s,
            sum(shape.weights),
        )
        is_whitened = isinstance(spec.optimizer, WhitenedSpec)
        per_value = WHITENED_BYTES_PER_VALUE if is_whitened else CHECKPOINT_BYTES_PER_VALUE
        checkpoint = checkpoint_writes(per_value * weights // 4, weights)
        checkpoints = DAY_S / max(CHECKPOINT_S_MIN, budget.checkpoint_interval_s(checkpoint))
        best = best_merge_writes(weights)
        best_merges = min(merges, BEST_MERGES_PER_DAY, DAY_S / budget.best_merge_interval_s(best))
        written = merges * merge_writes(shape) + checkpoints * checkpoint + best_merges * best
        return cls(round(merges * merge_traffic(shape)), round(written))

    def __str__(self) -> str:
        return f"up to {format_bytes(self.sent)} of traffic each way, about {format_bytes(self.written)} of disk writes"
