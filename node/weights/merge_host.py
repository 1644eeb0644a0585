"""The node's side of a merge: contribute a snapshot, sum partitions, and adopt the new global weights.

Adoption *rebases* the live weights, which preserves the steps taken during the merge::

    live <- global weights + (live - own contribution)

A node left out of the average rebases against the previous global weights, so its progress carries into the
next round. Likewise, a lossily compressed contribution counts as its decoded value. The compression error
stays in the live weights as error feedback, except in the final merge.

Inputs stay pinned until the commit, and results for two more merges. Before the node accepts a record, it
makes the results recoverable from disk (``node.weights.retention``), because it may become their only holder.
Consensus is in ``gossip.merge``, and the arithmetic in ``node.weights.merge_values``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import structlog
import torch
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.fetcher import ShardFetcher
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.gossip.merge.messages import CommittedRecord, Contribution, MergeRecord, PieceResult
from gossamer.gossip.merge.record import genesis_hash
from gossamer.gossip.messages import ShardRef
from gossamer.node.status import Arrival
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.merge_values import Base, Inputs, MergeValues, Own, Pledge
from gossamer.node.weights.retention import KeptResults
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.streaming import stretches
from gossamer.training.outer.mixing import BEGINNER_TOKENS_SHARE, Refused
from gossamer.training.outer.state import WholeState

log = structlog.get_logger()

ADOPTIONS_WAITING_MAX = 16
RESULT_TIMEOUT_S = 60.0
AT_ONCE_VALUES = 1 << 22
"""Models with more parameters are rebased block by block, with inner steps in between."""
LEFT_OUT_MAX = 4
"""Consecutive merges that a node may be left out of before it resets to the global weights. Its
pseudo-gradient grows with each one, and soon exceeds what an average accepts from one member.
"""


@dataclass(frozen=True, slots=True)
class Adoption:
    """A committed merge that this node has adopted."""

    record_hash: bytes
    record: MergeRecord
    state: WholeState
    contribution: torch.Tensor | None
    """The flat weights that this node contributed; None if it is not in the average."""
    duration_s: float
    """Time from when the merge became due here until the live weights were rebased."""

    @property
    def anchor(self) -> torch.Tensor:
        """Flat fp32 weights in layout order."""
        return self.state.anchor


class NodeMergeHost:
    """Implements ``gossip.merge.host.MergeHost`` with the trainer and the blob store."""

    def __init__(
        self,
        swarm: Swarm,
        live: LiveWeights,
        *,
        store: ShardStore,
        fetcher: ShardFetcher,
        values: MergeValues,
        void_mixes: Callable[[], None],
        is_elder: Callable[[PeerId], bool],
        tokens_at_anchor: int,
    ) -> None:
        self.local = swarm.local
        self.genesis = genesis_hash(swarm.run)
        self._live = live
        self._trainer = live.trainer
        self._store = store
        self._fetcher = fetcher
        self.values = values
        self._void_mixes = void_mixes
        self._is_far_ahead = is_elder
        self._adoptions_in, self.adoptions = trio.open_memory_channel[Adoption](ADOPTIONS_WAITING_MAX)
        self.pledges: dict[bytes, Pledge] = {}
        """Keyed by the parent hash of their round."""
        self._taking = trio.Lock()
        """Serializes adoptions, so that the later one wins."""
        self._left_out: set[bytes] = set()
        """Parents of the latest consecutive rounds that left out this node's contribution."""
        self.merges_without = 0
        """Number of consecutive merges that left it out."""
        self._superseded = False
        """True once this incarnation has begun to adopt a merge, which makes recovering the previous one pointless."""
        self._out_of_reach = False
        """True if recovering the last merge failed. The checkpoint is then the best available starting point."""
        self.tokens_at_anchor = tokens_at_anchor
        """Tokens whose training is already in the global weights, or was discarded for them."""
        self._head = self.stands_on = self.genesis
        """The merge whose results are held, and the merge that the live weights are based on."""
        self._head_record: MergeRecord | None = None
        """The record of ``_head``; None at genesis."""
        self.state: WholeState | None = None
        """The global weights and outer momentum that the next merge starts from, if all members share them."""
        if values.form.updates is not None and values.form.alike:
            initial = self._trainer.read()
            self.state = WholeState.at_rest(
                [values.pieces.cut(initial, piece) for piece in range(len(values.pieces))]
            )
        self._results = KeptResults(store, values, self.state)

    @property
    def anchor(self) -> torch.Tensor | None:
        """A copy of the flat fp32 weights of the last adopted merge, or None before the first."""
        return None if self._head == self.genesis or self.state is None else self.state.anchor

    @property
    def head(self) -> bytes:
        return self._head

    @property
    def shape(self) -> MergeShape:
        return self.values.shape

    async def contribute(self, parent: bytes, moved: Sequence[int]) -> Contribution | None:
        """Return this node's contribution to the round after ``parent``. All attempts use the same snapshot.

        Returns None until ``parent`` is adopted, because the live weights are not based on it before that.
        """
        if parent != self._head and not (self._out_of_reach and not self.shape.by_update(first=False)):
            return None
        state = self.state
        if parent not in self.pledges:
            read = await self._live.between_steps(self.snapshot)
            weight = max(1, self._trainer.tokens - self.tokens_at_anchor)
            last = self._trainer.step >= self._trainer.spec.train.steps
            self.pledges[parent] = Pledge(read, weight, last)
        pending = self.pledges[parent]
        inputs = await self.values.offer(state, pending, moved, owner=_inputs_owner(parent))
        if self.pledges.get(parent) is not pending:
            # The round was decided in the meantime, so nothing else would release the inputs.
            await self._results.let_go(_inputs_owner(parent))
            return None
        return Contribution(peer=self.local, weight=pending.weight, moved=list(moved), inputs=inputs)

    async def fetch(
        self, ref: ShardRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        if not self._store.holds(ref):
            shard = await self._fetcher.fetch_shard(ref, holders, timeout_s=timeout_s)
            await self._store.put(shard, volatile=volatile)

    def arrival_of(self, refs: Sequence[ShardRef]) -> Arrival | None:
        """Return the download progress of ``refs``, or None if none of them is missing."""
        if all(map(self._store.holds, refs)):
            return None
        received, sources = 0, set[PeerId]()
        for ref in refs:
            fetched, peers = self._fetcher.progress_of(ref)
            received += ref.size if self._store.holds(ref) else fetched
            sources |= peers
        return Arrival(received=received, total=sum(ref.size for ref in refs), holders=sorted(sources))

    def hold(self, record: MergeRecord) -> None:
        self._results.hold(record)

    async def secure(self, record: MergeRecord) -> None:
        """Pin the results and make them durable. Raises BlobMissing, StoreFull or OSError."""
        self._results.hold(record)
        if self._head == record.parent:
            await self._results.secure(record, self._head_record)
        else:
            await self._store.sync(*record.results)

    async def write_anchor(self) -> None:
        """Make the last merge durable after its adoption. Raises GossamerError or OSError."""
        if self._head_record is not None:
            await self._results.write(self._head_record, self._head)

    async def sum_piece(
        self, parent: bytes, piece: int, inputs: Sequence[tuple[PeerId, ShardRef, int]]
    ) -> PieceResult:
        state, own = self._base_of(parent), self._reference_weights(parent, piece)
        warming_up = self._is_warming_up()
        far_ahead = frozenset(peer for peer, _, _ in inputs if warming_up and self._is_far_ahead(peer))
        self._results.tried(parent, (ref for _, ref, _ in inputs))
        result = await self.values.sum(state, Inputs(piece, inputs, own, self.local, warming_up, far_ahead))
        self._results.tried(parent, (result.shard, result.update))
        return result

    def holds_anchor(self, record: bytes) -> bool:
        return self.state is not None and self._head == record

    async def apply_update(self, parent: bytes, piece: int, update: ShardRef) -> ShardRef:
        state = self._base_of(parent)
        if state is None:
            raise GossamerError("nothing that an update could be applied to")
        own = self._reference_weights(parent, piece)
        apply = partial(self.values.apply, state, piece, update, own, beginner=self._is_warming_up())
        result = await self._results.write_ahead(update, apply)
        self._results.tried(parent, (result, update))
        return result

    async def check_result(self, parent: bytes, piece: int, ref: ShardRef) -> None:
        """Raise ResultRefused unless this stored result is finite and of a scale similar to this node's weights."""
        own = self._reference_weights(parent, piece)
        await self.values.check(piece, ref, own, beginner=self._is_warming_up())

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        """Adopt the stored results as the global weights, and rebase the live weights onto them."""
        self._superseded = True
        pending = self.pledges.get(committed.record.parent)
        if contributed:
            self.merges_without = 0
        if pending is None or contributed:
            self._left_out.clear()
        else:
            self.merges_without += 1
            self._left_out.add(committed.record.parent)
            pending = None
        async with self._taking:
            is_new = record_hash != self.stands_on
            await self.take(committed.record, record_hash, pending, rebase=is_new, due_s=due_s)
        if len(self._left_out) == LEFT_OUT_MAX:
            self._left_out.clear()
        self.values.settle(committed.record)
        await self._release_inputs(committed.record)
        await self._results.decided(committed.record.height, record_hash)

    async def _release_inputs(self, record: MergeRecord) -> None:
        """Release the inputs of the decided round, and those offered to rounds on an abandoned branch."""
        owner = _inputs_owner(record.parent)
        for contributor in record.contributors:
            for ref in contributor.inputs:
                self._store.pin(ref, owner)
        parents = {record.parent, *self.pledges}
        self.pledges.clear()  # Clear first: a running ``contribute`` then releases its own inputs.
        for parent in parents:
            await self._results.let_go(_inputs_owner(parent))

    async def recover(
        self,
        committed: CommittedRecord,
        record_hash: bytes,
        *,
        rebase: bool,
        find: Callable[[bytes], CommittedRecord | None] = lambda _: None,
    ) -> None:
        """Restore the global weights of the last commit after a restart, fetching results that the store has lost.

        Set ``rebase`` if the checkpoint predates this merge. ``find`` looks up a committed record by hash. Does nothing
        if a later merge was adopted in the meantime. Raises GossamerError if a result is unavailable.
        """
        record = committed.record
        holders = [PeerId(c.peer) for c in record.contributors if c.peer != self.local]
        own = await self._live.beside(self._trainer.read)
        await self._results.restore(record, find, own)
        try:
            for ref in record.results:
                await self.fetch(ref, holders, RESULT_TIMEOUT_S, volatile=False)
        except GossamerError:
            self._out_of_reach = True
            raise
        async with self._taking:
            if not self._superseded:
                await self.take(record, record_hash, None, rebase=rebase, due_s=None)
                if rebase:
                    self.pledges.clear()  # They were not based on these global weights.

    async def take(
        self,
        record: MergeRecord,
        record_hash: bytes,
        pending: Pledge | None,
        *,
        rebase: bool,
        due_s: float | None,
    ) -> None:
        """Make the results of ``record`` the global weights and, if ``rebase`` is set, rebase the live weights.

        ``pending`` is this node's contribution if it is in the average.
        """
        state = await self.values.assemble(record)
        if isinstance(state, Refused):
            raise GossamerError(f"invalid merge result: {state.text}", why="it would ruin the model")
        if rebase:
            # Partitions not averaged in this merge keep the node's progress. That does not hold during
            # recovery, when the checkpoint may already be based on this very merge.
            keeps_progress = (
                self._superseded and self._head == record.parent and len(self._left_out) < LEFT_OUT_MAX
            )
            base = _base_from(self.state) if self.state is not None and keeps_progress else None
            moved = range(len(record.results)) if base is None else record.moved
            if pending is not None:
                base = self.values.accounted_for(pending, record, self.state)
            elif any(contribution.peer == self.local for contribution in record.contributors):
                # An earlier incarnation contributed, and how much of the progress it covered is unknown.
                base = None
            parts = [(piece, at) for piece in moved for at in stretches(self.values.pieces.size(piece))]
            works = [[part] for part in parts] if self._trainer.layout.total > AT_ONCE_VALUES else [parts]
            await self._live.in_turns(partial(self.rebase, state, base, work) for work in works)
            self.stands_on = record_hash
            if pending is None:
                log.info("caught up", height=record.height)
            else:
                self.tokens_at_anchor += pending.weight
        self.state, self._head, self._head_record = state, record_hash, record
        duration_s = 0.0 if due_s is None else trio.current_time() - due_s
        await self._results.keep(record_hash, record)
        self.adopted(Adoption(record_hash, record, state, pending.values if pending else None, duration_s))

    def rebase(self, state: WholeState, base: Base | None, parts: Sequence[tuple[int, slice]]) -> None:
        """Set the live weights to the global weights of ``state`` plus the progress since ``base``, if one is given.

        ``parts`` lists (partition, block) pairs. Call this on the training worker.
        """
        if base is None:
            self.tokens_at_anchor = self._trainer.tokens
        for piece, at in parts:
            start, before = (
                self.values.pieces.bounds[piece] + at.start,
                None if base is None else base(piece, at),
            )
            self._trainer.rebase(start, state.pieces[piece].anchor_at(at), before)
        self._void_mixes()

    def _base_of(self, parent: bytes) -> WholeState | None:
        """Return the state that updates apply to in the round after ``parent``, or None if it averages weights.

        Raises GossamerError if that state is not held.
        """
        if not self.shape.by_update(first=parent == self.genesis):
            return None
        if parent != self._head or self.state is None:
            raise GossamerError("the anchor that this merge builds on is not held here")
        return self.state

    def _reference_weights(self, parent: bytes, piece: int) -> Own:
        """Return a reader of this node's weights in ``partition``, against which other members' values are checked."""
        pieces, pending = self.values.pieces, self.pledges.get(parent)
        if pending is not None:
            return lambda: pieces.cut(pending.values, piece)
        # These are only a reference, so the read need not wait for the current slice of inner steps.
        fragment, at = pieces.place(piece)
        return lambda: self._trainer.read(fragment)[at]

    def _is_warming_up(self) -> bool:
        """Return whether this node is too early in its run, with no merge yet, to check others' weights
        against its own.
        """
        early = self._trainer.step < BEGINNER_TOKENS_SHARE * self._trainer.spec.train.steps
        return early and self.tokens_at_anchor == 0 and self._head == self.genesis

    def adopted(self, adoption: Adoption) -> None:
        """Queue a finished adoption for reporting."""
        self._adoptions_in.send_nowait(adoption)

    def snapshot(self) -> Callable[[], torch.Tensor]:
        """Start a lazy copy of the live weights for a contribution. Call this on the training worker."""
        # A mix in progress would apply on top of the merge, which averages the same weights.
        self._void_mixes()
        return self._trainer.reading()


def _base_from(state: WholeState) -> Base:
    return lambda piece, at: state.piece(piece).anchor[at]


def _inputs_owner(parent: bytes) -> str:
    return f"merge-inputs/{parent.hex()}"
