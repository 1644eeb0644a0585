"""Remembers the offers that this node's branch has left out, because the other side of a fork may have merged them.

When that side's training arrives, such a *stray* is subtracted like any merged slot. It is forgotten once the node's
own branch merges the same steps: the mean of two branches that both have them has them once. No I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.work import Work, lead, work_of
from gossamer.node.state.account import LeftOut
from gossamer.node.weights.merging.adoption import MovePlanner, OwnMerge, ShardMove, is_next
from gossamer.node.weights.merging.values import PendingContribution

STRAYS_MAX = 4


@dataclass(frozen=True, slots=True)
class Stray:
    left_out: LeftOut
    offer: PendingContribution
    """It has no snapshot, and only the partitions whose steps are still unmerged."""


class _Found(NamedTuple):
    stray: Stray
    merge: OwnMerge
    tokens: int
    """This node's count on the branch that has merged it."""


def plan_with_strays(
    planner: MovePlanner, record: MergeRecord, strays: Sequence[Stray], *, keeps_progress: bool
) -> list[ShardMove]:
    """Return the moves to ``record``, which also subtract a stray that it has taken over from another branch."""
    found = next((found for stray in strays for found in _merges_of(stray, planner, record)), None)
    if found is None:
        return planner.plan(record, keeps_progress=keeps_progress)
    moves = replace(planner, tokens_elsewhere=found.tokens).plan(record, keeps_progress=keeps_progress)
    return [
        ShardMove(False, found.merge, found.stray.offer)
        if _is_kept(move) and shard[0] in found.merge.moved
        else move
        for shard, move in zip(planner.shape.shards, moves, strict=True)
    ]


def remaining(
    strays: Sequence[Stray], work: Work, moves: Sequence[ShardMove], shards: Sequence[Sequence[int]]
) -> list[Stray]:
    """Return what is left of ``strays`` after ``moves`` to a record with ``work``."""
    unmerged = {at for shard, move in zip(shards, moves, strict=True) if _is_kept(move) for at in shard}
    return [
        replace(stray, offer=replace(stray.offer, sent=sent))
        for stray in strays
        if not lead(stray.left_out.after, work)
        and (sent := {at: values for at, values in stray.offer.sent.items() if at in unmerged})
    ][-STRAYS_MAX:]


def _is_kept(move: ShardMove) -> bool:
    return move.merged is None and not move.is_replaced


def _merges_of(stray: Stray, planner: MovePlanner, record: MergeRecord) -> Iterator[_Found]:
    """A branch that forked in the stray's round can have more of this node's tokens only by merging it."""
    left_out, shape = stray.left_out, planner.shape
    counts = [
        work_of(side, planner.local).tokens
        for side in _sides(planner, record)
        if lead(left_out.after, side) and not lead(left_out.before, side)
    ]
    for tokens in counts or _unexplained(planner, record):
        weight = tokens - work_of(left_out.before, planner.local).tokens
        choices = shape.shard_at(left_out.height), range(shape.partitions)
        matching = [each for each in choices if stray.offer.weight_in(each, shape.shards) == weight]
        # The weight differs if it was capped, or if a dead process has made the offer.
        moved = [at for at in (*matching, *choices)[0] if at in stray.offer.sent]
        if weight > 0 and moved and (counts or matching):
            yield _Found(stray, OwnMerge(None, moved, weight), tokens)


def _sides(planner: MovePlanner, last: MergeRecord) -> Iterator[Work]:
    """Yield the work of ``last``, and of the branches that the stored records since the base have combined into it."""
    yield last.work or ()
    record, base = last, planner.base
    while not (is_next(base.digest, record) or (base.record and record.height <= base.record.height)):
        kept = record.combines.kept if record.combines else None
        if record.combines and kept != "own":
            yield record.combines.branch.work
        if kept == "other" or (parent := planner.find(record.parent)) is None:
            return
        record = parent.record
        if kept:
            yield record.work or ()


def _unexplained(planner: MovePlanner, record: MergeRecord) -> list[int]:
    """Without the records, a count that has risen although this node has offered nothing since is evidence too."""
    base = planner.base.record
    if base is None or planner.slots or not planner.is_last_adopted:
        return []
    before, after = (work_of(each.work or (), planner.local) for each in (base, record))
    return [after.tokens] if after.tokens > before.tokens and after.dropped == before.dropped else []
