"""The node's side of a merge: contribute a snapshot, sum partitions, and adopt the new global weights.

Inputs stay pinned until the commit, and results for two more merges. Before the node accepts a record, it
makes the results recoverable from disk (``node.weights.merging.retention``), because it may become their only holder.
Consensus is in ``gossip.merge``, and the arithmetic in ``node.weights.merging.values``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import outcome
import structlog
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.messages import CommittedRecord, Contribution, MergeRecord, PartitionResult
from gossamer.gossip.merge.rules.blob_sizes import MergeShape, Precision
from gossamer.gossip.merge.rules.record import genesis_hash, restored_height
from gossamer.gossip.merge.rules.record import record_hash as hash_of
from gossamer.gossip.merge.rules.standings import Trust, rejected_by
from gossamer.gossip.merge.timeouts import BYTES_PER_S_MIN
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.status import DiscardReason, WeightsDownload
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import AdoptionPlan, AdoptionPlanner
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.merging.downloaded import DownloadedPartitions
from gossamer.node.weights.merging.judge import NodeMergeJudge
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.resumption import Origin, Resumption
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.values import (
    MergeValues,
    PendingContribution,
    ReferenceWeights,
    SumInputs,
)
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.mixing import WARMING_UP_TOKENS_SHARE, RejectedValues
from gossamer.training.outer.state import ModelOuterState

log = structlog.get_logger()

ADOPTIONS_WAITING_MAX = 16
RESULT_TIMEOUT_S = 60.0
REBASE_WAIT_S = 0.1
SET_ASIDE = "set-aside"


@dataclass(frozen=True, slots=True)
class Adoption:
    record_hash: bytes
    record: MergeRecord
    state: ModelOuterState
    contribution: torch.Tensor | None
    """The flat weights that this node contributed; None if it is not in the average or took no snapshot."""
    duration_s: float
    """Time from when the merge became due here until the live weights were rebased."""
    contributed: bool

    @property
    def global_weights(self) -> torch.Tensor:
        """Flat fp32 weights in layout order."""
        return self.state.global_weights


class NodeMergeHost:
    """Implements ``gossip.merge.host.MergeHost`` with the trainer and the blob store."""

    def __init__(
        self,
        swarm: Swarm,
        trainer: TrainerHandle,
        evaluator: Evaluator | None,
        *,
        store: BlobStore,
        fetcher: BlobFetcher,
        values: MergeValues,
        cancel_mixes: Callable[[], None],
        is_far_ahead: Callable[[PeerId], bool],
        tokens_at_last_merge: int,
    ) -> None:
        self.local = swarm.local
        self.genesis = genesis_hash(swarm.run)
        self._swarm = swarm
        self._trainer = trainer
        self._store = store
        self._fetcher = fetcher
        self.values = values
        self._cancel_mixes = cancel_mixes
        self._is_far_ahead = is_far_ahead
        self._adoptions_in, self._adoptions = trio.open_memory_channel[Adoption](ADOPTIONS_WAITING_MAX)
        self._adoption_taken = ChangeNotifier()
        self.progress = UnmergedProgress(
            lambda: trainer.tokens, based_on=self.genesis, settled=tokens_at_last_merge
        )
        self._taking = trio.Lock()
        """Serializes adoptions, so that the later one wins."""
        self._is_refused = False
        """True if the next adoption resets the live weights, because the others keep refusing them."""
        self._superseded = False
        """True once this incarnation has begun to adopt a merge, which makes recovering the previous one pointless."""
        self._recovery_failed = False
        """True if recovering the last merge failed. The checkpoint is then the best available starting point."""
        self._head = self.genesis
        """The merge whose results are held."""
        self._head_record: MergeRecord | None = None
        self._committed: CommittedRecord | None = None
        self.state: ModelOuterState | None = None
        """The global weights and outer momentum that the next merge starts from, if all members share them."""
        if (
            values.recipe.outer.optimizer is not None
            and values.recipe.shared_init
            and not trainer.is_released
        ):
            self.state = ModelOuterState.initial(
                self._trainer.peek(values.partitions.slice_of(partition))
                for partition in range(len(values.partitions))
            )
        self._results = ResultRetention(store, values, self.state)
        self.downloaded = DownloadedPartitions(store, values, self._results)
        self.resumption = Resumption(values, self.local)
        self.backstop = Backstop(evaluator, values, self.local)
        self.judge = NodeMergeJudge(
            trainer, store, values, self.backstop, lambda record: self.state if record == self._head else None
        )

    @property
    def lacks_initial_weights(self) -> bool:
        """True if the first merge would start from weights that only a trainer can build, and none has run yet."""
        return self.state is None and self.shape.uses_updates(first=True)

    def set_initial_weights(self, weights: torch.Tensor) -> None:
        if self.lacks_initial_weights:
            self.state = ModelOuterState.initial(torch.split(weights, self.values.partitions.sizes))

    @property
    def global_weights(self) -> torch.Tensor | None:
        """A copy of the flat fp32 weights of the last adopted merge, or None before the first."""
        return None if self._head == self.genesis or self.state is None else self.state.global_weights

    @property
    def head(self) -> bytes:
        return self._head

    @property
    def is_recovering(self) -> bool:
        """True until the weights of any merge are loaded, or have turned out to be missing."""
        return self._head == self.genesis and not self._recovery_failed

    @property
    def shape(self) -> MergeShape:
        return self.values.shape

    @property
    def has_unmerged_progress(self) -> bool:
        """True if steps, or a compression error that a closing merge could deliver, are only in the live weights."""
        has_error = bool(self.shape.closing) and not self.progress.is_closed
        return has_error or self.progress.has_unmerged_steps

    async def contribute(
        self, parent: bytes, moved: Sequence[int], precision: Precision
    ) -> Contribution | None:
        """Return this node's contribution to the round after ``parent``. All attempts get the same one.

        Returns None until ``parent`` is adopted, because the live weights are not based on it before that.
        """
        if parent != self._head and not (self._recovery_failed and not self.shape.uses_updates(first=False)):
            return None
        if self.lacks_initial_weights:
            return None
        state = self.state
        self.progress.offer_set_aside(parent)
        if parent not in self.progress.pending:
            snapshot = await self._trainer.between_steps(self.snapshot)
            if snapshot is None and state is None:
                return None  # The first merge was adopted in the meantime.
            last = snapshot is not None and self._has_taken_last_step()
            self.progress.offer(parent, self.progress.contribution(snapshot, precision, is_final=last))
        pending = self.progress.pending[parent]
        try:
            inputs = await self.values.offer(state, pending, moved, owner=_inputs_owner(parent))
        except WeightsUnavailable:
            if not pending.sent and self.progress.pending.get(parent) is pending:
                self.progress.withdraw(parent)
            raise
        if self.progress.pending.get(parent) is not pending:
            # The round was decided in the meantime, so nothing else would release the inputs.
            await self._results.release(_inputs_owner(parent))
            return None
        return Contribution(peer=self.local, weight=pending.weight, moved=list(moved), inputs=inputs)

    async def set_aside(self) -> list[BlobRef] | None:
        """Encode the progress since the last contribution, for a later merge. That merge subtracts what was encoded."""
        async with self._taking:
            progress = self.progress
            is_ready = (
                progress.based_on == self._head and progress.has_unmerged_steps and not progress.pending
            )
            if self.state is None or not is_ready:
                return None
            pending = progress.contribution()
            await self._results.release(SET_ASIDE)
            inputs = await self.values.offer(self.state, pending, range(self.shape.partitions), SET_ASIDE)
            progress.set_aside(pending, inputs)
            return inputs

    @property
    def inputs_set_aside(self) -> list[BlobRef] | None:
        return self.progress.inputs_set_aside

    async def drop_set_aside(self) -> None:
        if self.inputs_set_aside is not None:
            self.progress.drop_set_aside()
            await self._results.release(SET_ASIDE)

    def pin_held(self, author: PeerId, ref: BlobRef) -> None:
        self._store.pin(ref, f"held/{author}")

    async def release_held(self, author: PeerId) -> None:
        await self._results.release(f"held/{author}")

    def serves_catch_up(self, interval_s: float) -> bool:
        return self._results.serves_catch_up(interval_s)

    async def fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        if not self._store.holds(ref):
            blob = await self._fetcher.fetch_blob(ref, holders, timeout_s=timeout_s)
            await self._store.put(blob, volatile=volatile)

    def bytes_fetched(self) -> int:
        return self._fetcher.bytes_fetched.total()

    def download_progress(self, refs: Sequence[BlobRef]) -> WeightsDownload | None:
        """Return the download progress of ``refs``, or None if none of them is missing."""
        if all(map(self._store.holds, refs)):
            return None
        received, sources = 0, set[PeerId]()
        for ref in refs:
            fetched, peers = self._fetcher.progress_of(ref)
            received += ref.size if self._store.holds(ref) else fetched
            sources |= peers
        return WeightsDownload(
            received=received, total=sum(ref.size for ref in refs), holders=sorted(sources)
        )

    def pin_results(self, record: MergeRecord) -> None:
        self._results.pin_accepted(record)

    async def persist_results(self, record: MergeRecord) -> None:
        """Pin the results and make them durable. Raises BlobMissing, StoreFull or OSError."""
        self._results.pin_accepted(record)
        secure = partial(self._results.secure, record, self._head_record)
        if self._head != record.parent:
            await self._store.sync(*record.results)
        elif self._can_prepare(record):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._prepare_rebase, record)
                secured = await outcome.acapture(secure)  # This keeps its error out of an exception group.
            secured.unwrap()
        else:
            await secure()

    def _can_prepare(self, record: MergeRecord) -> bool:
        """Return whether ``record`` is an ordinary merge of the whole model that includes this node and others."""
        pending, peers = (
            self.progress.pending.get(record.parent),
            {entry.peer for entry in record.contributors},
        )
        return (
            not self._trainer.is_paused
            and self.holds_global_weights(record.parent)
            and pending is not None
            and len(pending.sent) == len(record.updates) == len(record.results)
            and peers > {self.local}
        )

    async def _prepare_rebase(self, record: MergeRecord) -> None:
        """Compute the change to the live weights while the node waits for its disk, in case ``record`` is committed."""
        state = self.values.applied_state(record)
        if state is not None and self._can_prepare(record):
            base = self.values.included_part(self.progress.pending[record.parent], record, self.state)
            change = AdoptionPlan(state, record.moved, base).change(self.values.partitions, hash_of(record))
            await self._trainer.in_background(partial(self._trainer.prepare, change))

    async def write_global_weights(self) -> None:
        """Make the last merge durable after its adoption. Raises GossamerError or OSError."""
        if self._head_record is not None:
            await self._results.write(self._head_record, self._head)
            await self.downloaded.written()

    async def sum_partition(
        self,
        parent: bytes,
        partition: int,
        inputs: Sequence[tuple[PeerId, BlobRef, int]],
        trust: Sequence[Trust] = (),
    ) -> PartitionResult:
        state, own = self._base_of(parent), self._reference_weights(parent, partition)
        warming_up = self._is_warming_up()
        # Any tensor of a user's model may be near zero here and not elsewhere, such as a gate or a single bias.
        is_no_reference = self._may_lag_anyone() or self._trainer.spec.is_custom
        far_ahead = frozenset(
            peer for peer, _, _ in inputs if is_no_reference or (warming_up and self._is_far_ahead(peer))
        )
        self._results.track_attempt(parent, (ref for _, ref, _ in inputs))
        result = await self.values.sum(
            state, SumInputs(partition, inputs, own, self.local, warming_up, far_ahead, trust)
        )
        self._results.track_attempt(parent, (result.blob, result.update))
        return result

    def holds_global_weights(self, record: bytes) -> bool:
        return self.state is not None and self._head == record

    async def wait_responsive(self) -> None:
        await self._trainer.in_background(lambda: None, cost_s=0.0)

    async def last_usable(self, records: Sequence[CommittedRecord]) -> list[CommittedRecord] | None:
        by_hash = {hash_of(each.record): each for each in records}
        for committed in reversed(records):
            if self._committed is None:  # After a restart, the results may follow from stored updates.
                await self._results.restore(committed.record, by_hash.get)
            if committed == self._committed or all(map(self._store.holds, committed.record.results)):
                return None if committed is records[-1] else [committed]
        if self._committed is not None:
            return [self._committed]
        return [] if self.holds_global_weights(self.genesis) else None

    async def apply_update(self, parent: bytes, partition: int, update: BlobRef) -> BlobRef:
        state = self._base_of(parent)
        if state is None:
            raise GossamerError("this round averages weights, so it has no update to apply")
        own, warming_up = self._result_reference(parent, partition)
        apply = partial(self.values.apply, state, partition, update, own, warming_up=warming_up)
        result = await self._results.write_ahead(update, apply)
        self._results.track_attempt(parent, (result, update))
        return result

    async def check_result(self, parent: bytes, partition: int, ref: BlobRef) -> None:
        """Raise ResultRefused unless this stored result is finite and of a plausible scale."""
        is_new = self._trainer.spec.is_custom or (self._trainer.is_released and not self._trainer.has_weights)
        if is_new and self.state is None and parent not in self.progress.pending:
            return  # This node knows nothing about the scale of the model yet. Adoption checks finiteness.
        own, warming_up = self._result_reference(parent, partition)
        await self.values.check(partition, ref, own, warming_up=warming_up)

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        self._superseded = True
        pending = None if committed.record.combines else self.progress.pending.get(committed.record.parent)
        if restored_height(committed.record):
            pending = None
            log.warning("returned to an earlier merge", height=restored_height(committed.record))
        if pending is None or contributed:
            self.progress.not_left_out(contributed=contributed)
        else:
            is_suspected = self.progress.left_out(committed.record.parent)
            self._is_refused = await self._may_be_refused(pending, is_suspected=is_suspected)
            pending = None
        async with self._taking:
            is_new = record_hash != self.progress.based_on
            await self.take(committed.record, record_hash, pending, rebase=is_new, due_s=due_s)
            self._committed = committed
        self.downloaded.adopted()
        self._is_refused = False
        if contributed:
            await self.drop_set_aside()
        self.values.settle(committed.record)
        self.backstop.adopted(committed.record)
        await self._release_inputs(committed.record)
        await self._results.decided(committed.record.height, record_hash)

    async def _may_be_refused(self, pending: PendingContribution, *, is_suspected: bool) -> bool:
        """Return whether owners may be leaving out ``pending`` for its values, and not just because it is late.

        In a robust run they refuse only implausible weights, which this node can check itself.
        Otherwise they also refuse unusual directions, so only a long series of misses tells.
        """
        if not self.shape.rules.robust or self.state is None:
            return is_suspected
        return await self.values.is_implausible(pending, self.state, warming_up=self._is_warming_up())

    async def _release_inputs(self, record: MergeRecord) -> None:
        """Release the inputs of the decided round, and those offered to rounds on an abandoned branch."""
        owner = _inputs_owner(record.parent)
        for contributor in record.contributors:
            for ref in contributor.inputs:
                self._store.pin(ref, owner)
        parents = {record.parent, *self.progress.pending}
        self.progress.rounds_ended()  # Clear first: a running ``contribute`` then releases its own inputs.
        for parent in parents:
            await self._results.release(_inputs_owner(parent))

    async def recover(
        self,
        committed: CommittedRecord,
        record_hash: bytes,
        *,
        rebase: bool,
        find: Callable[[bytes], CommittedRecord | None] = lambda _: None,
    ) -> None:
        """Restore the global weights of the last commit after a restart.

        Set ``rebase`` if the checkpoint predates this merge. ``find`` looks up a committed record by hash. Does nothing
        if a later merge was adopted in the meantime. Raises GossamerError if a result is unavailable.
        """
        record, based_on = committed.record, self.progress.based_on
        if rebase:
            await self._load_origin(find)
        await self._results.restore(record, find)
        try:
            await self._fetch_lost_results(committed)
        except GossamerError:
            self._recovery_failed = True
            raise
        async with self._taking:
            if not self._superseded:
                # A new trainer may have started from older weights.
                rebase |= self.progress.based_on != based_on
                await self.take(record, record_hash, None, rebase=rebase, due_s=None)
                self._committed = committed
                if rebase:
                    self.progress.rounds_ended()  # They were not based on these global weights.
                elif record.work and self.state is not None:
                    self.resumption.origin = Origin(record, self.state)

    async def _fetch_lost_results(self, committed: CommittedRecord) -> None:
        """Raise GossamerError unless all results are stored. If merges have updates, the adopter downloads them."""
        record = committed.record
        if self.shape.updates and not all(map(self._store.holds, record.results)):
            raise GossamerError(f"the results of merge {record.height} are not stored")
        signers = [PeerId(each.peer) for each in record.contributors]
        signers += [PeerId(each.peer) for each in committed.acknowledgements]
        holders = [peer for peer in dict.fromkeys([*signers, *self._swarm.alive()]) if peer != self.local]
        for ref in record.results:
            await self.fetch(ref, holders, RESULT_TIMEOUT_S + ref.size / BYTES_PER_S_MIN, volatile=False)

    async def _load_origin(self, find: Callable[[bytes], CommittedRecord | None]) -> None:
        committed = find(self.progress.based_on)
        if committed is not None and committed.record.work and self.resumption.origin is None:
            await self._results.restore(committed.record, find)
            with contextlib.suppress(
                GossamerError, OSError
            ):  # The checkpoint's unmerged steps are then discarded.
                if (state := await self._results.state_after(committed.record)) is not None:
                    self.resumption.origin = Origin(committed.record, state)

    def checkpoint_base(self) -> bytes:
        """Return the merge that a checkpoint is based on if it is taken now. Call this on the training worker."""
        based_on = self.progress.based_on
        if pending := self.progress.if_live(self.progress.pending.get(based_on)):
            self.resumption.capture(based_on, pending, pending.first_token + pending.weight)
        return based_on

    async def take(
        self,
        record: MergeRecord,
        record_hash: bytes,
        pending: PendingContribution | None,
        *,
        rebase: bool,
        due_s: float | None,
    ) -> None:
        """Make the results of ``record`` the global weights and, if ``rebase`` is set, rebase the live weights.

        ``pending`` is this node's contribution if it is in the average.
        """
        # A node that replays many merges may be faster than their reports.
        while self._adoptions.statistics().current_buffer_used >= ADOPTIONS_WAITING_MAX:
            await self._adoption_taken.wait()
        state = await self.values.assemble(record)
        if isinstance(state, RejectedValues):
            raise GossamerError(f"invalid merge result: {state.text}", why="it would ruin the model")
        if rebase:
            await self._move_live_weights(record, record_hash, state, pending)
        self.state, self._head, self._head_record = state, record_hash, record
        duration_s = 0.0 if due_s is None else trio.current_time() - due_s
        own = [ref for entry in record.contributors if entry.peer == self.local for ref in entry.inputs]
        await self._results.retain(record_hash, record, own if self.shape.rules.checks_sums else ())
        snapshot = pending.values if pending else None
        self.adopted(
            Adoption(record_hash, record, state, snapshot, duration_s, contributed=pending is not None)
        )

    async def _move_live_weights(
        self,
        record: MergeRecord,
        record_hash: bytes,
        state: ModelOuterState,
        pending: PendingContribution | None,
    ) -> None:
        plan = self._plan(record, state, self.progress.if_live(pending))
        included = pending or self._planner().merged_unseen(record)
        if plan is not None and plan.base is None and included is None:
            plan = self._plan_resumed(record, state) or plan
        if plan is not None:
            plan = replace(plan, reason=self._discard_reason(record))
            await self._trainer.between_steps(partial(self.rebase, plan, record_hash if pending else None))
        self.progress.rebased(record_hash, included, is_rejected=bool(pending) and self._is_rejected(record))
        self.resumption.end()
        if pending is None:
            (log.debug if self._trainer.is_released else log.info)("caught up", height=record.height)

    def _discard_reason(self, record: MergeRecord) -> DiscardReason:
        if restored_height(record):
            return "rollback"
        return "refused" if self._is_refused else "behind"

    def _is_rejected(self, record: MergeRecord) -> bool:
        rejected = rejected_by(record.review.verdicts) if record.review else ()
        return any(each.peer == self.local and at in rejected for at, each in enumerate(record.contributors))

    async def discard_progress(self) -> None:
        """Set the live weights to the global weights, if there are any."""
        async with self._taking:
            await self._discard_progress()

    async def _discard_progress(self) -> None:
        self.resumption.end()
        if self.state is not None:
            plan = AdoptionPlan(self.state, range(len(self.values.partitions)))
            await self._trainer.between_steps(partial(self.rebase, plan, None))
            self.progress.rebased(self._head)

    async def replace_lost_weights(
        self, based_on: bytes | None, use_own: Callable[[], Awaitable[None]]
    ) -> None:
        """Give a new trainer the global weights, or await ``use_own`` if its own are ``based_on`` the same merge."""
        async with self._taking:
            if self._trainer.has_weights:
                return  # A merge has arrived in the meantime.
            if self.state is not None and based_on != self.progress.based_on:
                await self._discard_progress()
            else:
                await use_own()
                self.progress.trainer_replaced(based_on or self.genesis)

    def _plan(
        self, record: MergeRecord, state: ModelOuterState, pending: PendingContribution | None
    ) -> AdoptionPlan | None:
        """Return None if the live weights must stay as they are."""
        # A user's program that trains alone keeps its exact weights. The next contribution has the difference.
        is_alone = self._trainer.spec.is_custom and pending is not None and len(record.contributors) == 1
        if is_alone or self.backstop.keeps_own(record):
            return None
        if not self._trainer.has_weights:
            return AdoptionPlan(state, range(len(record.results)))
        return self._planner().plan(record, state, pending)

    def _plan_resumed(self, record: MergeRecord, state: ModelOuterState) -> AdoptionPlan | None:
        """Plan the first move after a restart, and count an earlier process's contribution as merged."""
        if restored_height(record) or self._is_refused or not self._trainer.has_weights:
            return None
        if self.progress.has_detached_contribution:
            return None  # The merged contribution may be this process's.
        plan, tokens = self.resumption.plan(self.progress.based_on, record, state) or (None, None)
        if tokens is not None:
            self.progress.merged_before_restart(tokens)
        return plan

    def _planner(self) -> AdoptionPlanner:
        offered = self.progress.pending.get(self._head)
        return AdoptionPlanner(
            self.values,
            self.local,
            head=self._head,
            head_record=self._head_record,
            head_state=self.state,
            based_on=self.progress.based_on,
            offered=self.progress.if_live(offered),
            # During recovery, the checkpoint may already be based on the very merge that is adopted.
            keeps_progress=self._superseded and not self._is_refused,
        )

    def rebase(self, plan: AdoptionPlan, merge: bytes | None, /) -> None:
        """Apply ``plan`` on the training worker. ``merge`` is the record's hash if the plan may have been prepared."""
        if plan.base is None:
            self.progress.overwritten(plan.reason)
        self._trainer.apply(plan.change(self.values.partitions, merge))
        self._cancel_mixes()

    def _base_of(self, parent: bytes) -> ModelOuterState | None:
        """Return the state to update, or None if the round averages weights. Raises GossamerError if not held."""
        if not self.shape.uses_updates(first=parent == self.genesis):
            return None
        if parent != self._head or self.state is None:
            raise GossamerError("this member does not have the global weights that this merge is based on")
        return self.state

    def _reference_weights(self, parent: bytes, partition: int) -> ReferenceWeights:
        """Return a reader of this node's weights in ``partition``, against which other members' values are checked."""
        # These are only a reference, so the read need not wait for the current slice of inner steps.
        return partial(self.values.reference, self.progress.pending.get(parent), self.state, partition)

    def _result_reference(self, parent: bytes, partition: int) -> tuple[ReferenceWeights, bool]:
        """Return what a result is checked against, and whether it may be as large as any trained weights.

        A record can be binding, so members must not disagree about it. Robust runs leave finer doubts to objections.
        """
        is_shared = self.shape.rules.robust and self.values.recipe.spec.rules.agrees_on_scale
        if is_shared and self.state is not None and parent == self._head:
            return partial(self.values.measure_global, self.state, partition), True
        return self._reference_weights(parent, partition), self._is_warming_up()

    def _is_warming_up(self) -> bool:
        """Return whether this node is too little trained to check others' weights against its own."""
        early = self._trainer.step < WARMING_UP_TOKENS_SHARE * self._trainer.spec.train.steps
        is_new = self.progress.settled == 0 and self._head == self.genesis
        return (early and (is_new or self._has_only_early_merges())) or self._may_lag_anyone()

    def _has_only_early_merges(self) -> bool:
        """Return whether frequent merges have begun too recently for the global weights to be a reference."""
        recipe, point = self.values.recipe, self._head_record.point if self._head_record else 0
        return recipe.adaptive and point < WARMING_UP_TOKENS_SHARE * recipe.points

    def _may_lag_anyone(self) -> bool:
        """Return whether any member's weights may be far ahead of this node's, whatever their step counts say.

        That is so if it has skipped most of its steps, and after a rollback, which does not turn the counts back.
        """
        head = self._head_record
        if head is not None and head.review and head.review.rollback_height == head.height:
            return True
        return 2 * self._trainer.idle_steps > self._trainer.step

    def adopted(self, adoption: Adoption) -> None:
        self._adoptions_in.send_nowait(adoption)

    async def next_adoption(self) -> Adoption:
        """Return the next adoption to report.

        The report computes and hashes the whole state. It briefly waits for the trainer to apply the merge, which would
        otherwise compete with it for the CPU and for memory bandwidth while training is paused.
        """
        adoption = await self._adoptions.receive()
        self._adoption_taken.notify()
        if not self._adoptions.statistics().current_buffer_used:
            await self._trainer.wait_up_to_date(REBASE_WAIT_S)
        return adoption

    def snapshot(self) -> torch.Tensor | None:
        """Copy the live weights if a contribution needs one. Call this on the training worker."""
        # A mix in progress would apply on top of the merge, which averages the same weights.
        self._cancel_mixes()
        needed = self.values.needs_snapshot(self.state, is_final=self._has_taken_last_step())
        return self._trainer.copy() if needed else None

    def _has_taken_last_step(self) -> bool:
        return self._trainer.step >= self._trainer.spec.train.steps


def _inputs_owner(parent: bytes) -> str:
    return f"merge-inputs/{parent.hex()}"
