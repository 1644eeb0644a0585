"""Moves the trainer's weights onto new global weights, and accounts for the steps that this merges or discards."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import structlog
import trio

from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import record_hash as hash_of
from gossamer.gossip.merge.rules.record import restored_height
from gossamer.gossip.merge.rules.standings import rejected_by
from gossamer.node.status import DiscardReason
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import AdoptionPlan, AdoptionPlanner
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.resumption import Resumption
from gossamer.node.weights.merging.values import (
    Included,
    MergeValues,
    PendingContribution,
)
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.state import ModelOuterState

log = structlog.get_logger()


class LiveWeights:
    def __init__(
        self,
        local: PeerId,
        trainer: TrainerHandle,
        values: MergeValues,
        *,
        global_state: GlobalState,
        progress: UnmergedProgress,
        backstop: Backstop,
        cancel_mixes: Callable[[], None],
    ) -> None:
        self._local = local
        self._trainer = trainer
        self._values = values
        self._global = global_state
        self._backstop = backstop
        self.progress = progress
        self.cancel_mixes = cancel_mixes
        self.resumption = Resumption(trainer, values, progress, local)
        self.lock = trio.Lock()
        """Serializes changes of the global and the live weights, so that the later one wins."""
        self.is_refused = False
        """True if the next adoption resets the live weights, because the others keep refusing them."""

    async def move_to(
        self,
        record: MergeRecord,
        record_hash: bytes,
        state: ModelOuterState,
        pending: PendingContribution | None,
    ) -> None:
        own = None if pending is None else Included(pending, record.moved)
        live = own if self.progress.if_live(pending) else None
        was_reset = self.progress.predates_reset(record.moved, is_from_this_process=own is not None)
        plan = self._plan(record, state, live, was_reset=was_reset)
        included = own or self._planner().merged_unseen(record)
        is_unknown = plan is not None and plan.base is None and (included is None or own is not live)
        if is_unknown and (resumed := self._plan_resumed(record, state)):
            plan, included = resumed, None
        if plan is not None and plan.replaced and self._trainer.spec.is_custom:
            # Replacing only a part needs the live weights, which a program may not show for a long time.
            plan = AdoptionPlan(state, range(len(record.results)))
        if plan is not None:
            plan = replace(plan, reason=self._discard_reason(record))
            await self._trainer.between_steps(partial(self.rebase, plan, record_hash if live else None))
        self.progress.rebased(record_hash, included, is_rejected=bool(pending) and self._is_rejected(record))
        self.progress.was_reset({*plan.replaced, *plan.spent} if plan else ())
        self.resumption.end()
        if pending is None:
            (log.debug if self._trainer.is_released else log.info)("caught up", height=record.height)

    def rebase(self, plan: AdoptionPlan, merge: bytes | None, /) -> None:
        """Apply ``plan`` on the training worker. ``merge`` is the record's hash if the plan may have been prepared."""
        if plan.replaced:
            self.progress.overwritten(plan.replaced, plan.reason)
        self._trainer.apply(plan.change(self._values.partitions, merge))
        self.cancel_mixes()

    def _plan(
        self, record: MergeRecord, state: ModelOuterState, pending: Included | None, *, was_reset: bool
    ) -> AdoptionPlan | None:
        """Return None if the live weights must stay as they are."""
        # A user's program that trains alone keeps its exact weights. The next contribution has the difference.
        is_alone = self._trainer.spec.is_custom and pending is not None and len(record.contributors) == 1
        if is_alone or self._backstop.keeps_own(record):
            return None
        if not self._trainer.has_weights:
            return AdoptionPlan(state, range(len(record.results)))
        return self._planner().plan(record, state, pending, was_reset=was_reset)

    def _plan_resumed(self, record: MergeRecord, state: ModelOuterState) -> AdoptionPlan | None:
        """Plan the first move after a restart, and count an earlier process's contribution as merged."""
        if restored_height(record) or self.is_refused or not self._trainer.has_weights:
            return None
        if self.progress.has_detached_contribution and not self._planner().is_next(record):
            return None  # The merged contribution may be this process's.
        self.progress.drop_set_aside()  # It repeats the steps of the earlier contribution.
        held = self._global
        if held.state is not None and record.parent == held.genesis == held.head == self.progress.based_on:
            return self.resumption.plan_first(held.state, record, state)
        return self.resumption.plan(record, state)

    def _planner(self) -> AdoptionPlanner:
        return AdoptionPlanner(
            self._values,
            self._local,
            head=self._global.head,
            head_record=self._global.record,
            head_state=self._global.state,
            based_on=self.progress.based_on,
            offers=self.progress.live_offers(self._global.head),
            # During recovery, the checkpoint may already be based on the very merge that is adopted.
            keeps_progress=self._global.has_begun_adopting and not self.is_refused,
        )

    def _discard_reason(self, record: MergeRecord) -> DiscardReason:
        if restored_height(record):
            return "rollback"
        return "refused" if self.is_refused else "behind"

    def _is_rejected(self, record: MergeRecord) -> bool:
        rejected = rejected_by(record.review.verdicts) if record.review else ()
        return any(each.peer == self._local and at in rejected for at, each in enumerate(record.contributors))

    def can_prepare(self, record: MergeRecord) -> bool:
        """Return whether ``record`` is an ordinary merge that includes this node and others."""
        pending = self.progress.if_live(self.progress.pending.get(record.parent))
        peers = {entry.peer for entry in record.contributors}
        return (
            not self._trainer.is_paused
            and self._global.holds(record.parent)
            and pending is not None
            and bool(record.updates)
            and all(partition in pending.sent for partition in record.moved)
            and peers > {self._local}
        )

    async def prepare_rebase(self, record: MergeRecord) -> None:
        """Compute the change to the live weights while the node waits for its disk, in case ``record`` is committed."""
        state = self._values.applied_state(record)
        if state is not None and self.can_prepare(record):
            included = Included(self.progress.pending[record.parent], record.moved)
            base = self._values.included_part(included, record, self._global.state)
            change = AdoptionPlan(state, record.moved, base).change(self._values.partitions, hash_of(record))
            await self._trainer.in_background(partial(self._trainer.prepare, change))

    async def discard_progress(self) -> None:
        """Set the live weights to the global weights, if there are any."""
        async with self.lock:
            await self._discard_progress()

    async def _discard_progress(self) -> None:
        self.resumption.end()
        if self._global.state is not None:
            plan = AdoptionPlan(self._global.state, range(len(self._values.partitions)))
            await self._trainer.between_steps(partial(self.rebase, plan, None))
            self.progress.rebased(self._global.head)
            self.progress.was_reset(plan.replaced)

    async def replace_lost_weights(
        self, based_on: bytes | None, step: int, use_own: Callable[[], Awaitable[None]]
    ) -> None:
        """Give a new trainer the global weights, or await ``use_own`` if its own are ``based_on`` the same merge.

        ``step`` is that of the checkpoint that it has resumed.
        """
        async with self.lock:
            if self._trainer.has_weights:
                return  # A merge has arrived in the meantime.
            if self._global.state is not None and based_on != self.progress.based_on:
                await self._discard_progress()
            else:
                await use_own()
                self.progress.trainer_replaced(based_on or self._global.genesis, step)
                await self._note_orphan()

    async def _note_orphan(self) -> None:
        """A contribution that is newer than the new trainer's checkpoint is like one of an earlier process."""
        held, pending = self._global, self.progress.pending.get(self._global.head)
        if pending and not self.progress.if_live(pending):
            self.resumption.end()
            if held.record and held.record.work and held.state:
                await self.resumption.trainer_replaced(held.record, held.state)

    def checkpoint_base(self) -> bytes:
        """Return the merge that a checkpoint is based on if it is taken now. Call this on the training worker."""
        based_on = self.progress.based_on
        self.progress.checkpointed(self._trainer.step)
        self.resumption.capture(based_on)
        return based_on
