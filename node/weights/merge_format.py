"""What a run's spec says of the values in its merges, and how long their shards are."""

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
    """Alike for all members."""

    updates: Updates | None
    """None where weights themselves always travel."""
    alike: bool
    """Whether all members begin with the same weights."""
    outliers: Outliers
    streaming: bool
    """Whether merges but the first and the last of the run's ``points`` move one fragment each."""
    points: int
    owes: bool
    """Whether sums that a node makes may include what it left out of earlier ones. Where several members make the same
    sum they must not: they owe different things, and have to come to the same bytes."""

    @classmethod
    def of(cls, spec: RunSpec) -> MergeForm:
        """That of ``spec``."""
        return cls(
            updates=updates_of(spec.outer),
            alike=spec.init == "shared",
            outliers=spec.outliers,
            streaming=streams(spec.outer),
            points=len(Schedule.of(spec).merge_points),
            owes=spec.merge.replicas == 1,
        )

    def shape(self, pieces: Pieces) -> MergeShape:
        """How long the shards are of a model in these pieces."""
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
