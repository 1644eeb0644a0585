"""Decides, without side effects, how a merge changes the live weights::

    live <- global weights + (live - own contribution)

This *rebase* preserves the steps taken during the merge. A node left out of the average rebases against the previous
global weights, so its progress carries into the next round. Likewise, a lossily compressed contribution counts as its
decoded value. The compression error stays in the live weights as error feedback, until a closing merge delivers it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import record_hash, restored_height
from gossamer.gossip.merge.rules.work import keeps, lead, work_of
from gossamer.node.status import DiscardReason
from gossamer.node.trainer.buffer_state import Change
from gossamer.node.weights.merging.values import Included, MergeValues, OriginReader
from gossamer.training.codecs.streaming import block_slices
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.state import ModelOuterState


@dataclass(frozen=True, slots=True)
class AdoptionPlan:
    """Sets the ``moved`` partitions to the global weights of ``state``, plus the progress since ``base`` if given."""

    state: ModelOuterState
    moved: Sequence[int]
    base: OriginReader | None = None
    reason: DiscardReason = "behind"
    """Why the unmerged steps are discarded in the partitions that are ``replaced``."""
    unknown: Collection[int] = ()
    """The partitions that ``base`` cannot be asked for, because their progress is unknown."""
    spent: Collection[int] = ()
    """The partitions in which ``base`` is a resumed checkpoint, so that only the steps since then remain."""

    @property
    def replaced(self) -> Collection[int]:
        return self.moved if self.base is None else self.unknown

    def change(self, partitions: Partitions, merge: bytes | None = None) -> Change:
        blocks = (
            (
                partitions.bounds[partition] + at.start,
                self.state.partitions[partition].global_weights_at(at),
                None if self.base is None or partition in self.unknown else self.base(partition, at),
            )
            for partition in self.moved
            for at in block_slices(partitions.size(partition))
        )
        is_whole = len(self.moved) == len(partitions) and not self.unknown
        return Change(blocks, bool(self.replaced), is_whole, merge, partitions.span_of(self.moved))


def continues(before: MergeRecord, after: MergeRecord, rules: MergeRules) -> bool:
    """Return whether the node's steps since ``before`` can be carried over to ``after``, however far away that is.

    They can if ``after`` has all the training of ``before``. They also can if strangers have refused or replaced that
    branch, because that is no evidence of harm, and the next merge checks those steps like any others.
    """
    if not (before.work and after.work) or (after.review and after.review.rollback_height > before.height):
        return False
    is_given_up = lead(before.work, after.work) > 0
    return rules.distrusts_branches or is_given_up or keeps(after.work, before.work)


def has_contributed(before: MergeRecord, after: MergeRecord, local: str) -> bool:
    """Return whether records show a contribution of this node between ``before`` and ``after``."""
    return merged_tokens(before, after, local) > 0


def carry_over(state: ModelOuterState, before: ModelOuterState, moved: Sequence[int]) -> AdoptionPlan:
    """Plan the move to ``state`` with all progress since ``before``."""
    return AdoptionPlan(state, moved, lambda partition, at: before.partition(partition).global_weights[at])


def merged_tokens(before: MergeRecord, after: MergeRecord, local: str) -> int:
    """Return the tokens that this node has contributed between ``before`` and ``after``."""
    if adds_older_branch(before, after):
        return 0  # It may bring back this node's steps from a branch that strangers had refused.
    return work_of(after.work or (), local).tokens - work_of(before.work or (), local).tokens


def adds_older_branch(before: MergeRecord, after: MergeRecord) -> bool:
    """Return whether ``after`` combines ``before`` itself with a branch that forked earlier."""
    if not after.combines:
        return False
    head = record_hash(before)
    branch = after.combines.branch
    return branch.record == head or (after.parent == head and lead(before.work or (), branch.work) > 0)


@dataclass(frozen=True, slots=True)
class AdoptionPlanner:
    """Plans an adoption from what the node holds just before it. ``head`` is the hash of the last adopted merge."""

    values: MergeValues
    local: str
    head: bytes
    head_record: MergeRecord | None
    head_state: ModelOuterState | None
    based_on: bytes
    """The merge that the live weights are based on."""
    offers: Sequence[tuple[Included, int]]
    """What the live weights have contributed to the round after ``head``, with the weight of each form."""
    keeps_progress: bool
    """Whether the progress since ``head`` is worth keeping if the next merge leaves it out."""

    def plan(
        self, record: MergeRecord, state: ModelOuterState, pending: Included | None, *, was_reset: bool
    ) -> AdoptionPlan:
        """Plan the move to ``state``, the results of ``record``. ``pending`` is this node's part of the average.

        ``was_reset`` is true if the live weights have returned to ``head`` since this node contributed.
        """
        if not self.is_next(record):
            return self._plan_jump(record, state, pending)
        included = self._included_part(record, pending)
        if self.head_state is None or not self.keeps_progress or restored_height(record):
            return AdoptionPlan(state, range(len(record.results)), included)
        is_contributor = any(contribution.peer == self.local for contribution in record.contributors)
        if is_contributor and not was_reset:
            # If an earlier process contributed, how much of the progress it covered is unknown, so it is dropped.
            return AdoptionPlan(state, record.moved, included)
        return carry_over(state, self.head_state, record.moved)

    def merged_unseen(self, record: MergeRecord) -> Included | None:
        """Return the contribution that a merge before ``record`` has included while this node slept or was cut off."""
        last = self.head_record
        if self.is_next(record) or last is None or not has_contributed(last, record, self.local):
            return None
        # If the round was called both for a shard and for the whole model, only the weight tells which was merged.
        merged = merged_tokens(last, record, self.local)
        possible = [offer for offer, weight in self.offers if len(self.offers) == 1 or weight == merged]
        return possible[0] if len(possible) == 1 else None

    def _plan_jump(
        self, record: MergeRecord, state: ModelOuterState, pending: Included | None
    ) -> AdoptionPlan:
        everything = range(len(record.results))
        last = self.head_record
        if (
            self.head_state
            and last
            and self.based_on == self.head
            and continues(last, record, self.values.shape.rules)
        ):
            if not has_contributed(last, record, self.local):
                return carry_over(state, self.head_state, everything)
            pending = pending or self.merged_unseen(record)
        return AdoptionPlan(state, everything, self._included_part(record, pending))

    def is_next(self, record: MergeRecord) -> bool:
        """Return whether ``record`` follows from the global weights by one ordinary merge."""
        return record.parent == self.head and not record.combines

    def _included_part(self, record: MergeRecord, pending: Included | None) -> OriginReader | None:
        return self.values.included_part(pending, record, self.head_state) if pending else None
