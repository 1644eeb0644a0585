"""Decides how a merge changes the live weights, which are always a *base* merge plus this node's progress. No I/O.

One rule serves an ordinary merge, a wake-up, a download, a combination and a start. For each shard:

* If no contribution of this node was merged since the base, the progress is kept.
* If only the one in a *slot* was merged, the slot is subtracted. The steps since, and the compression error, remain.
* Otherwise, and if the merge does not continue the base, the global weights replace the shard.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.record import record_hash, restored_height, rollback_height_of
from gossamer.gossip.merge.rules.standings import rejected_by
from gossamer.gossip.merge.rules.work import keeps, lead, work_of
from gossamer.node.weights.merging.values import PendingContribution
from gossamer.training.outer.state import ModelOuterState

FindRecord = Callable[[bytes], CommittedRecord | None]


@dataclass(frozen=True, slots=True)
class Base:
    """A merge or genesis, and its state if this node has it."""

    digest: bytes
    record: MergeRecord | None
    state: ModelOuterState | None


class Slot(NamedTuple):
    """A part of the progress that a merge may include."""

    parent: bytes | None
    """The parent of the round that it is offered to, or None if it is set aside for any round."""
    contribution: PendingContribution


class OwnMerge(NamedTuple):
    """A contribution of this node that a record has averaged or rejected."""

    parent: bytes | None
    """None if the round is unknown."""
    moved: Sequence[int]
    weight: int
    is_rejected: bool = False


class ShardMove(NamedTuple):
    is_replaced: bool
    merged: OwnMerge | None = None
    """The latest of this node's contributions to the shard since the base."""
    subtracted: PendingContribution | None = None


@dataclass(frozen=True, slots=True)
class MovePlanner:
    local: str
    shape: MergeShape
    base: Base
    slots: Sequence[Slot]
    """Newest first. The oldest one of a round stands in for anything that a dead process has offered to it."""
    is_last_adopted: bool
    """True if no process has adopted a merge after the base, and any offer to the next round has a slot."""
    find: FindRecord
    tokens_elsewhere: int | None = None
    """This node's count on another branch, which has merged an offer from before the base (see ``strays``)."""
    brings_steps: bool = False
    """True if it has steps from before a ``ChangePlan``. Other steps on the initial weights are worth little."""

    def plan(self, record: MergeRecord, *, keeps_progress: bool = True) -> list[ShardMove]:
        """Return the move of each shard to ``record``."""
        is_continued = self._is_continued_by(record)
        own = self._own_merges(record) if is_continued else self._own_merge_in(record)
        has_base = keeps_progress and is_continued and self.base.state is not None
        return [self._plan_shard(shard[0], own, has_base=has_base) for shard in self.shape.shards]

    def _plan_shard(self, partition: int, own: Sequence[OwnMerge], *, has_base: bool) -> ShardMove:
        merges = [each for each in own if partition in each.moved]
        if not merges:
            return ShardMove(is_replaced=not has_base)
        # A handover claims no tokens in the shards that earlier rounds have merged.
        spent = {at for earlier in own[own.index(merges[0]) + 1 :] for at in earlier.moved}
        unspent = merges[0]._replace(moved=[at for at in merges[0].moved if at not in spent])
        slot = self._slot_of(unspent, partition) if len(merges) == 1 else None
        if slot is not None and not has_base and slot.values is None:
            slot = None  # Only a snapshot can be subtracted without the base.
        return ShardMove(slot is None, merges[0], slot)

    def _slot_of(self, merge: OwnMerge, partition: int) -> PendingContribution | None:
        """Recognize a slot by its weight. Any other offer followed the checkpoint, and so contains the oldest."""
        if merge.parent is None:
            return None
        slots = [slot for slot in self.slots if slot.contribution.covers([partition])]
        offered = [slot.contribution for slot in slots if slot.parent == merge.parent]
        set_aside = [slot.contribution for slot in slots if slot.parent is None]
        # Equal weights favor a second offer only in a merge of the whole model, which is what it was made for.
        ordered = offered if len(merge.moved) == self.shape.partitions else offered[::-1]
        matching = [each for each in ordered + set_aside if self._matches(each, merge)]
        return next(iter(matching + offered[-1:]), None)

    def _matches(self, contribution: PendingContribution, merge: OwnMerge) -> bool:
        shards = self.shape.shards
        claimed = [shard[0] for shard, tokens in zip(shards, contribution.tokens, strict=True) if tokens]
        is_complete = contribution.covers(set(claimed).intersection(merge.moved))
        return is_complete and contribution.weight_in(merge.moved, shards) == merge.weight

    def _is_continued_by(self, record: MergeRecord) -> bool:
        if is_next(self.base.digest, record):
            return not restored_height(record)
        if self.base.record is None:
            return self.brings_steps and not (_tokens_of(record, self.local) or rollback_height_of(record))
        return continues(self.base.record, record, self.shape.rules)

    def _own_merge_in(self, record: MergeRecord) -> list[OwnMerge]:
        if record.combines or restored_height(record):
            return []
        rejected = rejected_by(record.review.verdicts) if record.review else set()
        return [
            OwnMerge(record.parent, each.moved, each.weight, is_rejected=at in rejected)
            for at, each in enumerate(record.contributors)
            if each.peer == self.local
        ]

    def _own_merges(self, last: MergeRecord) -> list[OwnMerge]:
        """Return this node's contributions from the base to ``last``, newest first."""
        own: list[OwnMerge] = []
        record = last
        while not is_next(self.base.digest, record):
            if (parent := self._parent_since_base(record)) is None:
                return own + self._infer_own_merges(record)
            own += self._own_merge_in(record)
            record = parent
        return own + self._own_merge_in(record)

    def _parent_since_base(self, record: MergeRecord) -> MergeRecord | None:
        """Return the parent if it is stored, contains the base, and has all earlier contributions of this node."""
        committed, base = self.find(record.parent), self.base.record
        if committed is None or base is None or record.parent == self.base.digest:
            return None
        parent = committed.record
        explained = _tokens_of(parent, self.local), self.tokens_elsewhere
        is_on_other_branch = record.combines and _tokens_of(record, self.local) not in explained
        return None if is_on_other_branch or lead(base.work or (), parent.work or ()) else parent

    def _infer_own_merges(self, last: MergeRecord) -> list[OwnMerge]:
        """Without the records in between, only the total weight is known. A round covers one shard or all."""
        before = self.base.record
        if before is None:
            return []
        weight = merged_tokens(before, last, self.local)
        if weight > 0 and _tokens_of(last, self.local) == self.tokens_elsewhere:
            branch = last.combines.branch.work if last.combines else ()
            own_side = () if lead(before.work or (), branch) else branch
            weight = work_of(own_side, self.local).tokens - _tokens_of(before, self.local)
        if weight <= 0:  # The count falls if strangers have refused the branch.
            return []
        shard = OwnMerge(self.base.digest, self.shape.shard_at(before.height + 1), weight)
        whole = shard._replace(moved=range(self.shape.partitions))
        for merge in (shard, whole):
            if any(self._matches(slot.contribution, merge) for slot in self.slots):
                return [merge]
        if self.is_last_adopted:
            # Merges of the whole model are rare. Without a slot, the weight is a dead process's, from before a fork.
            return [shard] if self.slots else []
        return [whole._replace(parent=None)]


def is_next(base: bytes, record: MergeRecord) -> bool:
    """Return whether ``record`` follows from ``base`` by one merge that combines no branches."""
    return record.parent == base and not record.combines


def continues(before: MergeRecord, after: MergeRecord, rules: MergeRules) -> bool:
    """Return whether the node's steps since ``before`` can be carried over to ``after``, however far away that is.

    They can if ``after`` has all the training of ``before``. They also can if strangers have refused or replaced that
    branch, because that is no evidence of harm, and the next merge checks those steps like any others.
    """
    if not (before.work and after.work) or (after.review and after.review.rollback_height > before.height):
        return False
    is_given_up = lead(before.work, after.work) > 0
    return rules.distrusts_branches or is_given_up or keeps(after.work, before.work)


def merged_tokens(before: MergeRecord, after: MergeRecord, local: str) -> int:
    """Return the tokens that this node has contributed between ``before`` and ``after``."""
    if adds_older_branch(before, after):
        return 0  # It may bring back this node's steps from a branch that strangers had refused.
    return _tokens_of(after, local) - _tokens_of(before, local)


def _tokens_of(record: MergeRecord, local: str) -> int:
    return work_of(record.work or (), local).tokens


def adds_older_branch(before: MergeRecord, after: MergeRecord) -> bool:
    """Return whether ``after`` combines ``before`` itself with a branch that forked earlier."""
    if not after.combines:
        return False
    head = record_hash(before)
    branch = after.combines.branch
    return branch.record == head or (after.parent == head and lead(before.work or (), branch.work) > 0)
