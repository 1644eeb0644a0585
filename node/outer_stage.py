"""Derives the outer optimizer's next step from a merge record, so that all members take the same step."""

from __future__ import annotations

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.record import capped_weights
from gossamer.gossip.merge.standings import rejected_by
from gossamer.training.outer.state import OuterStage
from gossamer.training.outer.swarm_scaling import momentum_share
from gossamer.training.spec.run_spec import RunSpec


def weights_of(record: MergeRecord, spec: RunSpec) -> list[int]:
    """Return the averaging weights. In a robust run, only voters whose contributions were accepted count."""
    counted = record.contributors
    if record.review:
        rejected, voters = rejected_by(record.review.verdicts), {entry.peer for entry in record.roster}
        counted = [
            each for i, each in enumerate(counted) if i not in rejected and each.peer in voters
        ] or counted
    declared = [contribution.weight for contribution in counted]
    return capped_weights(declared, ignore_idle=spec.train.sampling == "disjoint")


def stage_after(record: MergeRecord, spec: RunSpec, *, points: int) -> OuterStage:
    """``points`` is the number of merge points in the run."""
    return OuterStage(record.point / points, momentum_share(spec, weights_of(record, spec)))
