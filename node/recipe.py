"""How a run merges, resolved once from its spec. The node and the merge protocol read the same object."""

from __future__ import annotations

from dataclasses import dataclass, replace

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.node.weighting import weighting_of
from gossamer.training.codecs.closing import codecs_by_precision
from gossamer.training.codecs.plain import FP32
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.robust import AMONG_FRIENDS, AMONG_STRANGERS, RobustRule
from gossamer.training.outer.state import (
    OuterOptimizer,
    OuterStage,
    correction_of,
    is_streaming,
    outer_optimizer_of,
    state_bytes,
)
from gossamer.training.outer.swarm_scaling import momentum_share
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe(MergeRules):
    spec: RunSpec
    updates: OuterOptimizer | None
    """None if merges always average weights."""

    @classmethod
    def of(cls, spec: RunSpec) -> Recipe:
        return cls(
            spec=spec,
            updates=outer_optimizer_of(spec.outer),
            replicas=spec.merge.replicas,
            period_s=spec.merge.period_s,
            points=len(Schedule.of(spec).merge_points),
            shared_init=spec.init == "shared",
            adaptive=spec.schedule.preset == "adaptive",
            robust=bool(spec.merge.robust),
            spares_slow_links=spec.rules.spares_slow_links,
            ranks_by_work=spec.rules.ranks_by_work,
            favors_final_merge=spec.rules.favors_final_merge,
            combines_branches=spec.combines_branches,
            adapts_momentum=spec.adapts_momentum,
            weighting=weighting_of(spec),
        )

    @property
    def error_feedback(self) -> bool:
        """True if owners add their residuals to their sums. False with replicas, whose sums must be bit-identical."""
        return self.replicas == 1

    @property
    def stores_momentum(self) -> bool:
        return self.spec.stores_momentum

    @property
    def spares_light(self) -> bool:
        """True if members may skip steps or pause, so that a contribution can be a single noisy step."""
        return self.weighting.ignores_idle or self.spec.is_custom

    def stage_after(self, record: MergeRecord) -> OuterStage:
        """Derive the outer optimizer's next step from ``record``, so that all members take the same step."""
        weights = self.weighting.for_scaling(record)
        dispersion = (record.dispersion or 1000) / 1000
        return OuterStage(record.point / self.points, momentum_share(self.spec, weights, dispersion))

    def averaging_rule(self, *, holds_buffers: bool) -> RobustRule:
        """Return the rule for one partition. Buffers get the plain average, because their scale says nothing."""
        limits = AMONG_STRANGERS if self.earns_vote else AMONG_FRIENDS
        return RobustRule(
            compares=self.spec.outliers == "leave-out" and not holds_buffers,
            correction=None if holds_buffers else correction_of(self.spec.outer),
            limits=replace(
                limits,
                full_newcomers=self.weighting.rewards_agreement,
                trusts_speed=self.spec.counts_steps_equally and not self.earns_vote,
            ),
            counts_steps=self.spec.counts_steps_equally,
        )

    def shape(self, partitions: Partitions, scale: Scale = UNSCALED) -> MergeShape:
        sizes, updates = partitions.sizes, self.updates
        weights = tuple(scale.up(FP32.size_bytes(size)) for size in sizes)
        if updates is None:
            return MergeShape(weights, rules=self)
        by_partition = [
            [
                scale.up(codec.size_bytes(size))
                for codec in codecs_by_precision(updates.for_partition(partitions, at).codec, size)
            ]
            for at, size in enumerate(sizes)
        ]
        usual, *closing = zip(*by_partition, strict=True)
        return MergeShape(
            weights,
            updates=usual,
            closing=tuple(closing) if self.spec.rules.has_closing_merges else (),
            states=tuple(scale.up(state_bytes(size, momentum=self.stores_momentum)) for size in sizes),
            turns=partitions.by_fragment if is_streaming(self.spec.outer) else (),
            rules=self,
        )
