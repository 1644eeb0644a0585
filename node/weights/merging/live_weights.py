"""Moves the trainer's weights from one merge to another, as ``node.weights.merging.adoption`` plans.

The weights and their account change in one call on the training worker, so a checkpoint sees both or neither.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import trio
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import record_hash as hash_of
from gossamer.gossip.merge.rules.record import restored_height
from gossamer.node.state.account import Account, LeftOut, SavedSlot
from gossamer.node.status import DiscardReason
from gossamer.node.trainer.buffer_state import Change
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import Base, FindRecord, MovePlanner, ShardMove, Slot, is_next
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.strays import Stray, plan_with_strays, remaining
from gossamer.node.weights.merging.values import MergeValues, PendingContribution
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.streaming import EncodedValues, block_slices
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.rebasing import RebaseOrigin


@dataclass(frozen=True, slots=True)
class Move:
    before: Base
    after: Base
    shards: Sequence[ShardMove]
    reason: DiscardReason
    """Why the unmerged steps of replaced shards are discarded."""


class LiveWeights:
    def __init__(
        self,
        local: PeerId,
        trainer: TrainerHandle,
        values: MergeValues,
        *,
        global_state: GlobalState,
        progress: UnmergedProgress,
        results: ResultRetention,
        find: FindRecord,
        backstop: Backstop,
        cancel_mixes: Callable[[], None],
    ) -> None:
        self._local = local
        self._trainer = trainer
        self._values = values
        self._global = global_state
        self._results = results
        self._find = find
        self._backstop = backstop
        self._base = global_state.merge
        self._strays: Sequence[Stray] = ()
        self.progress = progress
        self.cancel_mixes = cancel_mixes
        self.lock = trio.Lock()
        """Serializes changes of the global and the live weights, so that the later one wins."""
        self.is_refused = False
        """True if the next adoption resets the live weights, because the others keep refusing them."""

    @property
    def base(self) -> Base:
        """What the progress is measured from. It differs from the global weights only during a start or a move."""
        return self._global.merge if self._base.digest == self._global.head else self._base

    # --- moving -----------------------------------------------------------------------------------------------

    async def move_to(self, record: MergeRecord, after: Base, *, has_contributed: bool) -> None:
        """Move to the results of ``record``. ``has_contributed`` is true if it includes this process's offer."""
        if after.digest == self.progress.based_on:
            self._base = after
            return await self.fill_slots()
        move = self._plan(self.base, after, self.progress.slots)
        # A user's program that trains alone keeps its exact weights. The next contribution has the difference.
        is_alone = self._trainer.spec.is_custom and has_contributed and len(record.contributors) == 1
        keeps_weights = is_alone or self._backstop.keeps_own(record)
        if keeps_weights:
            move = replace(move, shards=[each._replace(is_replaced=False) for each in move.shards])
        change = None if keeps_weights else self._change(move, is_named=has_contributed)
        await self._trainer.between_steps(partial(self.rebase, move, change))

    @property
    def _holds_weights_itself(self) -> bool:
        return self._trainer.spec.is_custom or self._trainer.is_released

    def _plan(self, before: Base, after: Base, slots: Sequence[Slot]) -> Move:
        record = after.record
        assert record is not None
        is_last_adopted = before.digest == self._global.head and not self.progress.needs_slots
        planner = MovePlanner(
            self._local,
            self._values.shape,
            before,
            slots,
            is_last_adopted,
            self._find,
            brings_steps=self.progress.settled < 0,
        )
        shards = plan_with_strays(planner, record, self._strays, keeps_progress=not self.is_refused)
        is_lost = self._holds_weights_itself and not self._trainer.has_weights
        # Replacing only a part needs the live weights, which a program may not show for a long time.
        if is_lost or (self._trainer.spec.is_custom and any(each.is_replaced for each in shards)):
            shards = [each._replace(is_replaced=True) for each in shards]
        if restored_height(record):
            return Move(before, after, shards, "rollback")
        return Move(before, after, shards, "refused" if self.is_refused else "behind")

    def _change(self, move: Move, *, is_named: bool = False) -> Change:
        """Return what ``move`` does to the weights. A change that ``is_named`` may have been prepared."""
        partitions, record, state = self._values.partitions, move.after.record, move.after.state
        assert state is not None
        replaced = [each.is_replaced for each in move.shards]
        is_ordinary = record is not None and is_next(move.before.digest, record) and not any(replaced)
        moved = record.moved if record is not None and is_ordinary else range(len(partitions))
        blocks = (
            (
                partitions.bounds[partition] + at.start,
                state.partitions[partition].global_weights_at(at),
                self._origin(move, shard_move, partition, at),
            )
            for shard, shard_move in zip(partitions.shards, move.shards, strict=True)
            for partition in shard
            if partition in moved
            for at in block_slices(partitions.size(partition))
        )
        is_whole = len(moved) == len(partitions) and any(replaced) == all(replaced)
        name = move.after.digest if is_named and is_ordinary else None
        # The successor of a dead trainer brings the weights of a checkpoint, and makes its own move.
        return Change(
            blocks, any(replaced), is_whole, name, partitions.span_of(moved), self._holds_weights_itself
        )

    def _origin(self, move: Move, shard: ShardMove, partition: int, at: slice) -> RebaseOrigin | None:
        """Return the weights beyond which the live weights of a block are unmerged progress."""
        if shard.is_replaced:
            return None
        before, record = move.before.state, move.after.record
        if shard.subtracted is not None and record is not None:
            return self._values.merged_part(shard.subtracted, record, before, partition, at)
        assert before is not None
        return before.partition(partition).global_weights[at]

    def rebase(self, move: Move, change: Change | None) -> None:
        """Change the weights and their account together. Call this on the training worker."""
        with self._trainer.exclusively():
            strays = self._strays_after(move)
            if change is not None:
                self._trainer.apply(change)
                self.cancel_mixes()
            self._strays = strays
            self.progress.moved(move.after.digest, move.shards, move.reason)
            self._base = move.after
            self._fill_slots()

    def _strays_after(self, move: Move) -> Sequence[Stray]:
        """Return the earlier strays and the offer to the round that ``move`` ends, as far as they stay unmerged."""
        before, work = move.before, list(move.after.record.work or ()) if move.after.record else []
        offers = [slot.contribution for slot in self.progress.slots if slot.parent == before.digest]
        strays = list(self._strays)
        if offers and work and (before.record or before.digest == self._global.genesis):
            offer = offers[-1]  # Any other offer to that round contains the oldest.
            sent = dict(offer.sent)
            if not sent and not any(each.merged or each.is_replaced for each in move.shards):
                sent = self._read(self._values.encoded_so_far(before.state, offer))
            height, earlier = (before.record.height, before.record.work) if before.record else (0, None)
            left_out = LeftOut(height + 1, list(earlier or ()), work)
            strays.append(
                Stray(left_out, PendingContribution(None, offer.tokens, False, offer.precision, sent))
            )
        return remaining(strays, work, move.shards, self._values.shape.shards)

    def can_prepare(self, record: MergeRecord) -> bool:
        """Return whether ``record`` is an ordinary merge that includes this node and others."""
        pending = self.progress.pending.get(record.parent)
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
            move = self._plan(self.base, Base(hash_of(record), record, state), self.progress.slots)
            if (change := self._change(move, is_named=True)).merge is not None:
                await self._trainer.in_background(partial(self._trainer.prepare, change))

    async def discard_progress(self) -> None:
        """Set the live weights to the global weights, if there are any."""
        async with self.lock:
            await self._discard_progress()

    async def _discard_progress(self) -> None:
        if self._global.state is not None:
            shards = [ShardMove(is_replaced=True)] * self._values.shape.rotation
            move = Move(self.base, self._global.merge, shards, "behind")
            change = replace(self._change(move), replaces_lost=True)
            await self._trainer.between_steps(partial(self.rebase, move, change))

    # --- checkpoints and starts -------------------------------------------------------------------------------

    def account(self) -> Account:
        """Return the account of a checkpoint that is taken now. Call this on the training worker."""
        base, progress = self.base, self.progress
        slots = [
            SavedSlot(parent, each.tokens, each.precision, inputs)
            for parent, each in progress.slots
            if (inputs := self._values.encoded_so_far(base.state, each))
        ]
        for stray in self._strays:
            inputs = self._values.encoded_so_far(None, stray.offer)
            slots.append(SavedSlot(None, stray.offer.tokens, stray.offer.precision, inputs, stray.left_out))
        record = base.record if base.digest == progress.based_on else None
        settled = [shard.settled for shard in progress.shards]
        return Account(progress.based_on, record, settled, slots, self._trainer.tokens)

    def resume(self, account: Account, *, open_round: bytes | None) -> None:
        """Take over the account of the checkpoint that this node has loaded. ``recover`` then makes the move.

        ``open_round`` is the parent of the round to which an earlier process may have contributed.
        """
        self.progress.resume(account.settled, open_round)
        self._open(replace(account, tokens=self._trainer.tokens), self._base_of(account))

    def continue_from(self, merge: bytes) -> None:
        """Note that a program has brought weights that are based on ``merge``."""
        if merge != self.progress.based_on:
            account = Account(merge, tokens=self._trainer.tokens)
            self._open(account, self._base_of(account))

    def stay_ahead(self, head: Base) -> None:
        """Count as progress what the checkpoint has beyond ``head``, because the records in between are damaged."""
        self._base = head

    async def replace_lost_weights(
        self, account: Account | None, initial: Tensor | None, begin_afresh: Callable[[], Awaitable[None]]
    ) -> None:
        """Put a new trainer to use, which has resumed the checkpoint with ``account``, or none.

        ``initial`` are the initial weights if they are that checkpoint's base. The node drops them at the first merge.
        """
        if self._trainer.has_weights:
            return  # The node has held them during a pause.
        base = None if account is None else await self._with_state(self._base_of(account))
        if base is not None and base.state is None and initial is not None:
            base = replace(base, state=self._global.initial_state(initial))
        async with self.lock:
            if account is not None and base is not None:
                await self._trainer.between_steps(partial(self._start_trainer, account, base))
            elif self._global.state is not None:
                await self._discard_progress()
            else:
                await begin_afresh()
                self._open(Account(self._global.genesis), self._global.merge)
                await self.fill_slots()
        if base is not None and base.record is not None and self._global.record is not None:
            await self._results.forget(base.record.results)

    def _start_trainer(self, account: Account, base: Base) -> None:
        with self._trainer.exclusively():
            self._trainer.keep_trainers_weights()
            self._open(account, base)
            if self._global.record is None or account.base == self._global.head:
                self._fill_slots()
            else:
                move = self._plan(base, self._global.merge, self.progress.slots)
                self.rebase(move, self._change(move))

    def _open(self, account: Account, base: Base) -> None:
        slots = [Slot(each.parent, self._decode(each)) for each in account.slots if not each.left_out]
        self._strays = [Stray(each.left_out, self._decode(each)) for each in account.slots if each.left_out]
        self.progress.started(account.base, account.tokens, slots)
        self._base = base

    def _decode(self, saved: SavedSlot) -> PendingContribution:
        return PendingContribution(
            None, tuple(saved.tokens), False, saved.precision, self._read(saved.inputs)
        )

    def _read(self, inputs: Mapping[int, Data]) -> dict[int, EncodedValues]:
        return {at: self._values.read_update(at, data) for at, data in inputs.items()}

    def _base_of(self, account: Account) -> Base:
        if account.base == self._global.head:
            return self._global.merge
        committed = self._find(account.base)
        return Base(account.base, committed.record if committed else account.record, None)

    async def load_base(self) -> None:
        """Read the state of the resumed checkpoint's base from the store. Without it, the progress is discarded."""
        async with self.lock:
            self._base = await self._with_state(self.base)

    async def _with_state(self, base: Base) -> Base:
        if base.state is not None or base.record is None:
            return base
        return replace(base, state=await self._results.load(base.record))

    async def fill_slots(self) -> None:
        if self.progress.needs_slots:
            await self._trainer.between_steps(self._fill_slots)

    def _fill_slots(self) -> None:
        """Offer the progress so far to the open round. Whatever a dead process has offered to it contains as much."""
        if not self.progress.needs_slots:
            return
        state = self.base.state
        if state is None and self.base.digest != self._global.genesis:
            return  # The base has yet to be loaded.
        with self._trainer.exclusively(), contextlib.suppress(WeightsUnavailable):
            snapshot = self._trainer.copy() if self._values.needs_snapshot(state, is_final=False) else None
            slot = self.progress.completed_slot(snapshot)
            if snapshot is None:
                self._values.encode(state, slot, range(self._values.shape.partitions))
            self.progress.inherit(slot)
