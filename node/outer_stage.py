"""Derives the outer optimizer's next step from a merge record, so that all members take the same step."""

from __future__ import annotations

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.node.weighting import weighting_of
from gossamer.training.outer.state import OuterStage
from gossamer.training.outer.swarm_scaling import momentum_share
from gossamer.training.spec.run_spec import RunSpec


def stage_after(record: MergeRecord, spec: RunSpec, *, points: int) -> OuterStage:
    """``points`` is the number of merge points in the run."""
    return OuterStage(record.point / points, momentum_share(spec, weighting_of(spec).for_scaling(record)))
