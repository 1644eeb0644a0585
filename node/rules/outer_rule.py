"""The default outer rule: what contributions weigh, how they are averaged, and the step that follows::

    tokens  = what each member claims, up to a multiple of the median       ``weighting``
    update  = the robust mean, stretched to the fastest members' length     ``averaging``
    weights = weights - nesterov(update)                                    ``optimizer``, ``stage_after``

``node.rules.merge_rules`` chooses a run's rule. Nothing here depends on ``node.rules.leveled_outer_rule``.
"""

from dataclasses import dataclass, replace
from typing import Self

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.node.rules.weighting import weighting_of
from gossamer.training.outer.robust import AMONG_FRIENDS, AMONG_STRANGERS, RobustRule
from gossamer.training.outer.state import (
    OuterOptimizer,
    OuterStage,
    correction_of,
    outer_optimizer_of,
    state_bytes,
)
from gossamer.training.outer.swarm_scaling import momentum_share
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule


@dataclass(frozen=True)
class OuterRule:
    spec: RunSpec
    points: int
    """The number of scheduled merge points."""
    weighting: Weighting
    optimizer: OuterOptimizer | None
    """None if merges always average weights."""

    @classmethod
    def of(cls, spec: RunSpec) -> Self:
        optimizer = outer_optimizer_of(spec.outer, keeps_momentum=spec.stores_momentum)
        return cls(spec, len(Schedule.of(spec).merge_points), weighting_of(spec), optimizer)

    def averaging(self, *, holds_buffers: bool) -> RobustRule:
        """Return the rule for one partition. Buffers get the plain average, because their scale says nothing."""
        limits = AMONG_STRANGERS if self.weighting.earned else AMONG_FRIENDS
        # Streaks count rotations, but each shard's merge judges a member anew.
        limits = replace(limits, probation=limits.probation / self.spec.model_shards)
        limits = replace(limits, judges_directions=not self.spec.privacy)
        if holds_buffers:
            return RobustRule(compares=False, correction=None, limits=limits)
        return RobustRule(
            compares=self.spec.outliers == "leave-out",
            correction=correction_of(self.spec.outer),
            limits=limits,
        )

    def stage_after(self, record: MergeRecord) -> OuterStage:
        """Derive the outer optimizer's next step from ``record``, so that all members take the same step."""
        weights = self.weighting.for_scaling(record)
        dispersion = (record.dispersion or 1000) / 1000
        return OuterStage(record.point / self.points, momentum_share(self.spec, weights, dispersion))

    def leading_share(self, record: MergeRecord) -> float:
        """Return the fastest member's share of the tokens, which limits the inner learning rates, or 0."""
        return self.weighting.leading_share(record)

    def state_bytes(self, count: int) -> int:
        """Return the size of the state of ``count`` values: the global weights, and momentum only if it is kept."""
        return state_bytes(count, momentum=self.optimizer is not None and self.optimizer.keeps_momentum)
