"""The node's side of a merge. It connects the parts that contribute, sum and rebase, and adopts the results.

Before the node accepts a record, it makes the results recoverable from disk (``node.weights.merging.retention``),
because it may become their only holder. Consensus is in ``gossip.merge``, and the arithmetic in
``node.weights.merging.values``.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import outcome
import structlog
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.record import (
    genesis_hash,
    rate_factor,
    repairs_of,
    restored_height,
    rollback_height_of,
)
from gossamer.gossip.merge.timeouts import BYTES_PER_S_MIN
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.state.account import Account
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import Base, FindRecord
from gossamer.node.weights.merging.backstop import Backstop
from gossamer.node.weights.merging.blobs import MergeBlobs
from gossamer.node.weights.merging.contributions import Contributions
from gossamer.node.weights.merging.downloaded import DownloadedPartitions
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.node.weights.merging.judge import NodeMergeJudge
from gossamer.node.weights.merging.live_weights import LiveWeights
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.sums import PartitionSums
from gossamer.node.weights.merging.values import MergeValues, PendingContribution
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.state import ModelOuterState

log = structlog.get_logger()

ADOPTIONS_WAITING_MAX = 16
"""Limit on the adoptions that await their report, each of which keeps a state in memory."""
RESULT_TIMEOUT_S = 60.0
"""The time that a restarted node has to reach a holder of a lost result, on top of the transfer."""
REBASE_WAIT_S = 0.1
"""How long a report waits for the trainer to apply the merge. A longer wait could delay the next merge."""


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
        find: FindRecord,
    ) -> None:
        self.local = swarm.local
        self.genesis = genesis_hash(swarm.run)
        self._swarm = swarm
        self._trainer = trainer
        self._store = store
        self.values = values
        self.shape = values.shape
        self._adoptions_in, self._adoptions = trio.open_memory_channel[Adoption](ADOPTIONS_WAITING_MAX)
        self._adoption_taken = ChangeNotifier()
        self._committed: CommittedRecord | None = None
        self._checkpoint_tokens = 0
        """Once these tokens are settled, a start no longer needs the base of the newest checkpoint."""
        self.progress = UnmergedProgress(
            lambda: trainer.tokens, based_on=self.genesis, shards=self.shape.shards
        )
        self.held = GlobalState(self.genesis, trainer, values)
        self._results = ResultRetention(store, values, self.state, find)
        self.blobs = MergeBlobs(store, fetcher, self._results)
        self.downloaded = DownloadedPartitions(store, values, self._results)
        self.backstop = Backstop(evaluator, values, self.local)
        self.live = LiveWeights(
            self.local,
            trainer,
            values,
            global_state=self.held,
            progress=self.progress,
            results=self._results,
            find=find,
            backstop=self.backstop,
            cancel_mixes=cancel_mixes,
        )
        self.contributions = Contributions(
            self.local,
            trainer,
            values,
            global_state=self.held,
            live=self.live,
            store=store,
            results=self._results,
        )
        self.sums = PartitionSums(
            self.local,
            trainer,
            values,
            global_state=self.held,
            progress=self.progress,
            results=self._results,
            is_far_ahead=is_far_ahead,
        )
        self.judge = NodeMergeJudge(
            trainer, store, values, self.backstop, lambda record: self.state if record == self.head else None
        )

    @property
    def head(self) -> bytes:
        return self.held.head

    @property
    def state(self) -> ModelOuterState | None:
        return self.held.state

    def holds_global_weights(self, record: bytes) -> bool:
        return self.held.holds(record)

    @property
    def global_weights(self) -> torch.Tensor | None:
        """A copy of the flat fp32 weights of the last adopted merge, or None before the first."""
        return None if self.head == self.genesis or self.state is None else self.state.global_weights

    @property
    def has_unmerged_progress(self) -> bool:
        """True if steps, or a compression error that a closing merge could deliver, are only in the live weights."""
        has_error = bool(self.shape.closing) and not self.progress.is_closed
        return has_error or self.progress.has_unmerged_steps

    async def wait_responsive(self) -> None:
        await self._trainer.in_background(lambda: None, cost_s=0.0)

    def pin_results(self, record: MergeRecord) -> None:
        self._results.pin_accepted(record)

    async def persist_results(self, record: MergeRecord) -> None:
        """Pin the results and make them durable. Raises BlobMissing, StoreFull or OSError."""
        self._results.pin_accepted(record)
        secure = partial(self._results.secure, record, self.held.record)
        if self.head != record.parent:
            await self._store.sync(*record.results)
        elif self.live.can_prepare(record):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.live.prepare_rebase, record)
                secured = await outcome.acapture(secure)  # This keeps its error out of an exception group.
            secured.unwrap()
        else:
            await secure()

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        self.held.has_begun_adopting = True
        pending = None if committed.record.combines else self.progress.pending.get(committed.record.parent)
        if restored_height(committed.record):
            pending = None
            log.warning("returned to an earlier merge", height=restored_height(committed.record))
        before = self.held.record
        is_repair = repairs_of(committed.record) > repairs_of(before)
        if is_repair and isinstance(self._trainer, BuiltinHandle):
            await self._trainer.pause()  # One step with the old rate and momentum could restart the spike.
        if pending is None or contributed:
            self.progress.not_left_out(committed.record.moved, contributed=contributed)
        else:
            is_suspected = self.progress.left_out(committed.record.parent, committed.record.moved)
            self.live.is_refused = await self.sums.may_be_refused(
                pending, committed.record.moved, is_suspected=is_suspected
            )
            pending = None
        async with self.live.lock:
            await self.take(committed.record, record_hash, pending, rebase=True, due_s=due_s)
            self._committed = committed
        self.downloaded.adopted()
        self.live.is_refused = False
        if self.progress.is_set_aside_spent:
            await self.contributions.drop_set_aside()
        self.values.settle(committed.record)
        if rollback_height_of(committed.record) != rollback_height_of(before):
            self.values.forget_residuals()
        if is_repair:
            factor = rate_factor(repairs_of(committed.record))
            note = f"the run has repaired a loss spike, and goes on at {factor:g} times its learning rate"
            log.info("lowered the learning rate", factor=factor, brief=[("note", note)])
        self.backstop.adopted(committed.record)
        await self.contributions.release_inputs(committed.record)
        await self._results.decided(committed.record.height, record_hash)
        if self.progress.settled >= self._checkpoint_tokens or not self._store.has_spare_capacity():
            await self._results.release_bases()
        if pending is None:
            (log.debug if self._trainer.is_released else log.info)(
                "caught up", height=committed.record.height
            )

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
        after = Base(record_hash, record, state)
        if rebase:
            await self.live.move_to(record, after, has_contributed=pending is not None)
        else:
            self.live.stay_ahead(after)
        self.held.advance(record_hash, record, state)
        duration_s = 0.0 if due_s is None else trio.current_time() - due_s
        own = [ref for entry in record.contributors if entry.peer == self.local for ref in entry.inputs]
        await self._results.retain(record_hash, record, own if self.shape.rules.checks_sums else ())
        snapshot = pending.values if pending else None
        self.adopted(
            Adoption(record_hash, record, state, snapshot, duration_s, contributed=pending is not None)
        )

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

    async def write_global_weights(self) -> None:
        """Make the last merge durable after its adoption. Raises GossamerError or OSError."""
        if self.held.record is not None:
            await self._results.write(self.held.record, self.head)
            await self.downloaded.written()

    async def recover(
        self, committed: CommittedRecord, record_hash: bytes, *, is_ahead: bool = False
    ) -> None:
        """Restore the global weights of the last commit after a restart, and move the live weights to them.

        A checkpoint that ``is_ahead`` is based on a later merge, whose record is damaged. Does nothing if a later
        merge was adopted in the meantime. Raises GossamerError if a result is unavailable.
        """
        if not is_ahead:
            await self.live.load_base()
        await self._results.restore(committed.record)
        try:
            await self._fetch_lost_results(committed)
        except GossamerError:
            self.held.recovery_failed = True
            raise
        async with self.live.lock:
            if not self.held.has_begun_adopting:
                await self.take(committed.record, record_hash, None, rebase=not is_ahead, due_s=None)
                self._committed = committed

    async def _fetch_lost_results(self, committed: CommittedRecord) -> None:
        """Raise GossamerError unless all results are stored. If merges have updates, the adopter downloads them."""
        record = committed.record
        if self.shape.updates and not all(map(self._store.holds, record.results)):
            raise GossamerError(f"the results of merge {record.height} are not stored")
        signers = [PeerId(each.peer) for each in record.contributors]
        signers += [PeerId(each.peer) for each in committed.acknowledgements]
        holders = [peer for peer in dict.fromkeys([*signers, *self._swarm.alive()]) if peer != self.local]
        for ref in record.results:
            await self.blobs.fetch(
                ref, holders, RESULT_TIMEOUT_S + ref.size / BYTES_PER_S_MIN, volatile=False
            )

    def account(self) -> Account:
        """Return the account of a checkpoint that is taken now. Call this on the training worker."""
        return self.live.account()

    async def keep_base(self, account: Account) -> None:
        self._checkpoint_tokens = account.tokens
        if account.record is not None:
            await self._results.keep_base(account.record, account.base)

    async def checkpoint_saved(self) -> None:
        await self._results.release_bases(keep_newest=self.progress.settled < self._checkpoint_tokens)

    async def write_base(self) -> None:
        """Write the adopted merge in full, because the chain is about to drop the records from which it follows.

        The next adoption may be a long download away, and a restart needs that merge to keep the unmerged steps.
        """
        record = self.held.record
        if record is not None and record.work and self.progress.has_unmerged_steps:
            with contextlib.suppress(GossamerError, OSError):  # A full disk must not keep the members apart.
                await self._store.sync(*record.results)

    async def last_usable(self, records: Sequence[CommittedRecord]) -> list[CommittedRecord] | None:
        for committed in reversed(records):
            if self._committed is None:  # After a restart, the results may follow from stored updates.
                await self._results.restore(committed.record)
            if committed == self._committed or all(map(self._store.holds, committed.record.results)):
                return None if committed is records[-1] else [committed]
        if self._committed is not None:
            return [self._committed]
        return [] if self.held.holds(self.genesis) else None
