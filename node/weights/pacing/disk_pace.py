"""The merge interval that a node asks for because of its budget for disk writes."""

import functools

import structlog

from gossamer.common.formatting import format_bytes
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.estimates.daily_costs import paces_merges_by_writes
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.estimates.write_sizes import merge_writes
from gossamer.node.weights.pacing.intervals import INTERVAL_S_PER_MEMBER, TOLERATED_SHARE, SwarmPace
from gossamer.training.spec.run_spec import RunSpec

OVERRULED_MERGES = 50

log = structlog.get_logger()


class DiskPace:
    def __init__(self, spec: RunSpec, shape: MergeShape, budget: WriteBudget) -> None:
        self._steps = None if spec.is_custom else spec.train.steps
        self._merge_writes = functools.cache(functools.partial(merge_writes, shape))
        self._is_paced = paces_merges_by_writes(spec)
        self._owners = 1
        self._budget = budget
        self._overruled = 0
        self.requested_s = 0.0

    @property
    def needed_s(self) -> float:
        needed_s = self._budget.merge_interval_s(self._merge_writes(self._owners))
        return needed_s if self._is_paced and needed_s > INTERVAL_S_PER_MEMBER else 0.0

    def follow(self, swarm: SwarmPace, owners: int) -> None:
        self._owners = owners
        self._budget.note_speed(swarm.progress.steps_per_s, step=swarm.progress.step, steps=self._steps)
        self.requested_s = swarm.within_tolerance(self.needed_s)

    def merged(self, interval_s: float) -> None:
        """Warn if the swarm keeps merging more often than the budget allows."""
        is_overruled = max(interval_s, self.requested_s) < TOLERATED_SHARE * self.needed_s
        self._overruled = self._overruled + 1 if is_overruled else 0
        if self._overruled == OVERRULED_MERGES:
            log.warning(
                f"merges may write more than this node's limit of {format_bytes(self._budget.daily_bytes)} a day",
                why="every member stores every merge, and most members allow more writes",
                fix="ask them to lower disk_bytes_per_day_max in config.toml, or leave the run: gossamer stop",
            )
