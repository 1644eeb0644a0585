"""The format of a run's merges, derived from its spec."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.gossip.merge.blob_sizes import MergeShape, RobustRules
from gossamer.training.codecs.closing import codecs_by_precision
from gossamer.training.codecs.plain import FP32
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.robust import AMONG_FRIENDS, AMONG_STRANGERS, RobustRule
from gossamer.training.outer.state import (
    OuterOptimizer,
    is_streaming,
    is_variance_corrected,
    outer_optimizer_of,
    state_bytes,
)
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import Outliers


@dataclass(frozen=True, slots=True)
class MergeFormat:
    updates: OuterOptimizer | None
    """None if merges always average weights."""
    shared_init: bool
    """True if all members start from the same weights."""
    outliers: Outliers
    streaming: bool
    """True if each merge except the first and the last averages only one fragment."""
    points: int
    error_feedback: bool
    """True if owners add their residuals to their sums. False with replicas, whose sums must be bit-identical."""
    variance_correction: bool = False
    is_frequent: bool = False
    """True if merges may be less than a second apart."""
    spares_light: bool = False
    """True if members may skip steps or pause, so that a contribution can be a single noisy step."""
    robust: RobustRules | None = None
    closes: bool = False
    """True if the run has closing merges (``node.weights.merging.closing``)."""

    @classmethod
    def of(cls, spec: RunSpec) -> MergeFormat:
        return cls(
            updates=outer_optimizer_of(spec.outer),
            shared_init=spec.init == "shared",
            outliers=spec.outliers,
            streaming=is_streaming(spec.outer),
            points=len(Schedule.of(spec).merge_points),
            error_feedback=spec.merge.replicas == 1,
            variance_correction=is_variance_corrected(spec.outer),
            is_frequent=spec.schedule.preset == "adaptive",
            spares_light=spec.train.sampling == "disjoint" or spec.is_custom,
            robust=RobustRules(spec.merge.replicas, spec.merge.newcomers == "earned")
            if spec.merge.robust
            else None,
            closes=spec.recipe_number >= 2,
        )

    def robust_rule(self, *, holds_buffers: bool) -> RobustRule:
        """Return the rule for one partition. Buffers get the plain average, because their scale says nothing."""
        is_open = self.robust is not None and self.robust.earns_vote
        return RobustRule(
            compares=self.outliers == "leave-out" and not holds_buffers,
            corrects_variance=self.variance_correction and not holds_buffers,
            limits=AMONG_STRANGERS if is_open else AMONG_FRIENDS,
        )

    def shape(self, partitions: Partitions) -> MergeShape:
        sizes, updates = partitions.sizes, self.updates
        weights = tuple(FP32.size_bytes(size) for size in sizes)
        if updates is None:
            return MergeShape(weights, robust=self.robust)
        by_partition = [
            [
                codec.size_bytes(size)
                for codec in codecs_by_precision(updates.for_partition(partitions, at).codec, size)
            ]
            for at, size in enumerate(sizes)
        ]
        usual, *closing = zip(*by_partition, strict=True)
        return MergeShape(
            weights,
            updates=usual,
            closing=tuple(closing) if self.closes else (),
            states=tuple(state_bytes(size) for size in sizes),
            shared_init=self.shared_init,
            turns=partitions.by_fragment if self.streaming else (),
            points=self.points,
            is_frequent=self.is_frequent,
            robust=self.robust,
        )
