"""Chooses the merge that is a run's model, for exports, chat, the result and continuations. No I/O."""

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.rules.record import repairs_of, restored_height, rollback_height_of
from gossamer.node.curve.history import BestMerge, Curve

RECENT_SHARE = 0.9
"""A brief rise says little about the last merge, unless it was measured after this share of the merges."""


def chosen_best(curve: Curve, chain: MergeChain) -> BestMerge | None:
    """Return the best merge if it is clearly better than the last one, which is otherwise the model."""
    if curve.best is None or curve.better_merge() is None or chain.head_record is None:
        return None
    is_recent = curve.points[-1].height >= RECENT_SHARE * chain.head_record.record.height
    is_undone = curve.best.point.height in undone_heights(chain)
    return curve.best if (is_recent or curve.is_rising) and not is_undone else None


def undone_heights(chain: MergeChain) -> set[int]:
    """Return the merges that members have rolled back. A repair is no verdict on those before the spike."""
    undone: set[int] = set()
    for committed in chain.records():
        record, parent = committed.record, chain.get(committed.record.parent)
        is_repair = parent is not None and repairs_of(record) > repairs_of(parent.record)
        if restored_height(record) and record.height == rollback_height_of(record) and not is_repair:
            undone.update(range(restored_height(record) + 1, record.height))
    return undone


def choice_text(curve: Curve) -> str:
    """Say why the best merge of ``curve`` is used."""
    assert curve.best is not None
    best, latest = curve.best.point, curve.points[-1]
    name = f"merge {best.height:,}" if best.height else "the best merge from before the change of plan"
    return (
        f"using {name}, because the loss on the held-out sample rose from {best.loss:.4f} there to"
        f" {latest.loss:.4f} at merge {latest.height:,}; --which merged selects the last"
    )
