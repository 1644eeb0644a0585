"""How a run merges, resolved once from its spec. The node and the merge protocol read the same object."""

from dataclasses import dataclass

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.node.rules.following import no_decisions
from gossamer.node.rules.leveled_outer_rule import LeveledOuterRule
from gossamer.node.rules.outer_rule import OuterRule
from gossamer.node.rules.plans import first_of
from gossamer.training.codecs.closing import codecs_by_precision
from gossamer.training.codecs.plain import FP32
from gossamer.training.outer.partitions import Partitions
from gossamer.training.spec.run_spec import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class RunMergeRules(MergeRules):
    spec: RunSpec
    outer: OuterRule

    @classmethod
    def of(cls, spec: RunSpec) -> RunMergeRules:
        spec = first_of(spec)  # No plan changes how the members merge.
        outer = OuterRule.of(spec) if spec.counts_steps_equally else LeveledOuterRule.of(spec)
        return cls(
            spec=spec,
            outer=outer,
            agreed_rotation=spec.model_shards,
            replicas=spec.merge.replicas,
            period_s=spec.merge.period_s,
            points=outer.points,
            shared_init=spec.init == "shared",
            adaptive=spec.schedule.preset == "adaptive",
            robust=bool(spec.merge.robust),
            distrusts_branches=spec.distrusts_branches,
            adapts_momentum=spec.adapts_momentum,
            stewards=spec.stewards or (),
            founder=no_decisions(spec).founder,
            first_run=no_decisions(spec).first,
            weighting=outer.weighting,
        )

    @property
    def error_feedback(self) -> bool:
        """True if owners add their residuals to their sums. False with replicas, whose sums must be bit-identical."""
        return self.replicas == 1

    @property
    def spares_light(self) -> bool:
        """True if members may skip steps or pause, so that a contribution can be a single noisy step."""
        return self.weighting.ignores_idle or self.spec.is_custom

    def shape(self, partitions: Partitions, scale: Scale = UNSCALED) -> MergeShape:
        sizes = partitions.sizes
        updates = self.outer.optimizer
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
            closing=tuple(closing),
            states=tuple(scale.up(self.outer.state_bytes(size)) for size in sizes),
            shards=partitions.shards,
            rules=self,
        )
