"""The format of a run's merges, derived from its spec."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.training.codecs.plain import FP32
from gossamer.training.outer.partitions import Pieces
from gossamer.training.outer.state import (
    Updates,
    state_bytes,
    streams,
    updates_of,
)
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import Outliers


@dataclass(frozen=True, slots=True)
class MergeForm:
    """The merge settings that all members of a run share."""

    updates: Updates | None
    """None if merges always average weights."""
    alike: bool
    """True if all members start from the same weights."""
    outliers: Outliers
    streaming: bool
    """True if each merge except the first and the last averages only one fragment."""
    points: int
    owes: bool
    """True if an owner may add its error-feedback residual to its sums. With several owners per partition it
    must not: their residuals differ, and their sums have to be bit-identical.
    """

    @classmethod
    def of(cls, spec: RunSpec) -> MergeForm:
        return cls(
            updates=updates_of(spec.outer),
            alike=spec.init == "shared",
            outliers=spec.outliers,
            streaming=streams(spec.outer),
            points=len(Schedule.of(spec).merge_points),
            owes=spec.merge.replicas == 1,
        )

    def shape(self, pieces: Pieces) -> MergeShape:
        sizes, updates = pieces.sizes, self.updates
        weights = tuple(FP32.size_bytes(size) for size in sizes)
        if updates is None:
            return MergeShape(weights)
        return MergeShape(
            weights,
            updates=tuple(updates.codec.size_bytes(size) for size in sizes),
            states=tuple(state_bytes(size) for size in sizes),
            alike=self.alike,
            turns=pieces.turns if self.streaming else (),
            points=self.points,
        )
