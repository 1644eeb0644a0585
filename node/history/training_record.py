"""Converts a run's history into what the model card shows."""

from __future__ import annotations

from gossamer.node.history.run_history import RunHistory
from gossamer.node.status import CurvePoint, HeldOutCurve
from gossamer.training.publish.model_card import HeldOutPoint, MemberRow, TrainingCurve, TrainingRecord


def training_record(history: RunHistory, held_out: HeldOutCurve | None) -> TrainingRecord:
    """Return a copy of the figures, which another thread may read while the node runs."""
    label = history.label
    contributions, tally = history.contributions(), history.counter.current
    members = [] if contributions is None else contributions.members
    return TrainingRecord(
        members=[
            MemberRow(label=label(m.peer), tokens=m.tokens, merges=m.merges, share=m.share, epochs=m.epochs)
            for m in members
        ],
        members_left_out=0 if contributions is None else contributions.member_count - len(members),
        merges=tally.height,
        merges_counted=tally.merges,
        tokens=sum(history.tokens_of(peer) or 0 for peer in tally.members),
        curves=[TrainingCurve(label(peer), [*c.step], [*c.loss]) for peer, c in history.curves.items()],
        held_out=[] if held_out is None else [*map(_point, held_out.points)],
        best=_point(held_out.best) if held_out and held_out.best and held_out.best_is_clear else None,
        sample_tokens=0 if held_out is None else held_out.sample_size,
        epochs=history.epochs,
        finished_without=[*map(label, history.finished_without)],
    )


def _point(point: CurvePoint) -> HeldOutPoint:
    return HeldOutPoint(merge=point.height, step=point.step, loss=point.loss)
