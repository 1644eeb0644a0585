"""The merge interval that a node asks for because of the run's traffic budget. No I/O.

The budget plans for the usual merges. A node also counts what it really transfers, and once other traffic has used
half of the reserve, merges give way to it.
"""

from gossamer.node.estimates.traffic_budget import RESERVE_SHARE, TrafficBudget
from gossamer.node.weights.pacing.intervals import INTERVAL_S_PER_MEMBER, SwarmPace

SLOWDOWN_MAX = 10.0
"""Bounds how much other traffic can slow the merges, because peers can cause it."""


class TrafficPace:
    def __init__(self, budget: TrafficBudget | None) -> None:
        self._budget = budget
        self._counted: tuple[float, int] | None = None
        self._excess = 0.0
        """The bytes by which this process is ahead of the budget's even pace."""
        self.requested_s = 0.0

    def follow(
        self,
        swarm: SwarmPace,
        *,
        merge_bytes: float,
        run_s: float,
        steps_per_s: float,
        transferred: int,
        now_s: float,
    ) -> None:
        """``merge_bytes`` is this node's traffic in a merge, and ``transferred`` its total, in both directions."""
        if self._budget is None or not run_s:
            return
        rate = self._budget.merge_bytes_per_s(run_s, steps_per_s)
        before_s, before = self._counted or (now_s, transferred)
        self._counted = now_s, transferred
        self._excess = max(0.0, self._excess + transferred - before - rate * (now_s - before_s))
        reserve = RESERVE_SHARE * self._budget.bytes_max
        overdrawn = max(0.0, self._excess - reserve / 2) / (reserve / 2)
        needed_s = merge_bytes / rate / max(1 - overdrawn, 1 / SLOWDOWN_MAX)
        self.requested_s = swarm.within_tolerance(needed_s) if needed_s > INTERVAL_S_PER_MEMBER else 0.0
