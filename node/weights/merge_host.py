"""What a global merge asks of this node's weights: contribute a snapshot, sum a piece, adopt the anchor.

Owns the anchor (what the last committed merge came to) and the rule that takes it into the live weights,
``live <- anchor + (live - own contribution)``; who stood on the anchor before and is not in the average takes that for
its contribution, so that what it has learned goes into the next one. For the same reason a contribution that a codec
has thinned out counts as what others can read in it: the rest stays, until there is no merge left to tell of it.

The agreement itself is ``gossip.merge.merger``; what shards hold is ``node.weights.merge_values``. Inputs stay pinned
until a commit, results for two more merges. What the results of a record follow from is durable before its
acceptance is said (``node.weights.retention``): others may have to fetch them from here alone.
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
"""Larger models are put on a new anchor a stretch at a time, with inner steps in between."""
LEFT_OUT_MAX = 4
"""Merges in a row that may pass without what this node has contributed. What it learns meanwhile adds up, and is soon
more than an average takes from one member; then it goes on from what the others have come to."""


@dataclass(frozen=True, slots=True)
class Adoption:
    """A committed merge whose anchor this node has taken."""

    record_hash: bytes
    record: MergeRecord
    state: WholeState
    contribution: torch.Tensor | None
    """The same of what this node put into the average; None when it is not in it."""
    duration_s: float
    """From the moment the merge was due here until the live weights stood on the anchor."""

    @property
    def anchor(self) -> torch.Tensor:
        """Flat fp32 weights in layout order."""
        return self.state.anchor


class NodeMergeHost:
    """Implements gossip.merge.work.MergeHost over the trainer and the shard store."""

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
        self._is_elder = is_elder
        self._adoptions_in, self.adoptions = trio.open_memory_channel[Adoption](ADOPTIONS_WAITING_MAX)
        self.pledges: dict[bytes, Pledge] = {}
        """By the record that they are to follow."""
        self._taking = trio.Lock()
        """Held while an anchor is taken, so that of two the later one stays."""
        self._left_out: set[bytes] = set()
        """The last links, without a break between them, that went on without what this node had contributed."""
        self.merges_without = 0
        """How many merges in a row did."""
        self._superseded = False
        """Whether a merge of this life is or was taken over: the last one of the life before is of no use then."""
        self._out_of_reach = False
        """Whether the results of the life before were looked for in vain: the checkpoint is as good as it gets then."""
        self.tokens_at_anchor = tokens_at_anchor
        """Tokens whose learning is in an anchor already, or was given up for one."""
        self._head = self.stands_on = self.genesis
        """The merge whose results are held, and that which the live weights stand on."""
        self._head_record: MergeRecord | None = None
        """The record whose results are held as ``state``, by its hash and, beyond genesis, itself."""
        self.state: WholeState | None = None
        """What the next merge starts from, if that is known to be the same for all."""
        if values.form.updates is not None and values.form.alike:
            initial = self._trainer.read()
            self.state = WholeState.at_rest(
                [values.pieces.cut(initial, piece) for piece in range(len(values.pieces))]
            )
        self._results = KeptResults(store, values, self.state)

    @property
    def anchor(self) -> torch.Tensor | None:
        """Flat fp32 weights of the last committed merge, or None before the first: a copy, made now."""
        return None if self._head == self.genesis or self.state is None else self.state.anchor

    @property
    def head(self) -> bytes:
        """The record whose anchor the live weights stand on; the genesis before the first."""
        return self._head

    @property
    def shape(self) -> MergeShape:
        """How long the shards of this run's merges are."""
        return self.values.shape

    async def contribute(self, parent: bytes, moved: Sequence[int]) -> Contribution | None:
        """This node's input to the merge after ``parent``: the live weights as of now, the same for every attempt.

        None while the results of ``parent`` are not held here: the live weights do not stand on them yet.
        """
        if parent != self._head and not (self._out_of_reach and not self.shape.by_update(first=False)):
            return None
        state = self.state
        if parent not in self.pledges:
            read = await self._live.between_steps(self.snapshot)
            weight = max(1, self._trainer.tokens - self.tokens_at_anchor)
            last = self._trainer.step >= self._trainer.spec.train.steps
            self.pledges[parent] = Pledge(read, weight, last)
        pledge = self.pledges[parent]
        inputs = await self.values.offer(state, pledge, moved, owner=_inputs(parent))
        if self.pledges.get(parent) is not pledge:
            await self._results.let_go(
                _inputs(parent)
            )  # Decided meanwhile: nobody else would let go of them.
            return None
        return Contribution(peer=self.local, weight=pledge.weight, moved=list(moved), inputs=inputs)

    async def fetch(
        self, ref: ShardRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        """Bring a shard into the store. Raises FetchFailed."""
        if not self._store.holds(ref):
            shard = await self._fetcher.fetch_shard(ref, holders, timeout_s=timeout_s)
            await self._store.put(shard, volatile=volatile)

    def arrival_of(self, refs: Sequence[ShardRef]) -> Arrival | None:
        """How much of ``refs`` is here; None when all is, or nothing is wanted."""
        if all(map(self._store.holds, refs)):
            return None
        received, givers = 0, set[PeerId]()
        for ref in refs:
            here, by = self._fetcher.progress_of(ref)
            received += ref.size if self._store.holds(ref) else here
            givers |= by
        return Arrival(received=received, total=sum(ref.size for ref in refs), holders=sorted(givers))

    def hold(self, record: MergeRecord) -> None:
        """Pin the results, as far as they are in the store, until the link is decided."""
        self._results.hold(record)

    async def secure(self, record: MergeRecord) -> None:
        """Pin the results and have them survive power loss. Raises ShardMissing, StoreFull or OSError."""
        self._results.hold(record)
        if self._head == record.parent:
            await self._results.secure(record, self._head_record)
        else:
            await self._store.sync(*record.results)

    async def write_anchor(self) -> None:
        """Have what the last merge came to outlast a power cut, behind it. Raises GossamerError or OSError."""
        if self._head_record is not None:
            await self._results.write(self._head_record, self._head)

    async def sum_piece(
        self, parent: bytes, piece: int, inputs: Sequence[tuple[PeerId, ShardRef, int]]
    ) -> PieceResult:
        """The weighted average of one piece's inputs, in the order given, and what it leads to; stored.

        Raises InputRefused naming the contributor whose values are not finite or out of all proportion.
        """
        state, own = self._base_of(parent), self._measure(parent, piece)
        beginner = self._is_beginner()
        elders = frozenset(peer for peer, _, _ in inputs if beginner and self._is_elder(peer))
        self._results.tried(parent, (ref for _, ref, _ in inputs))
        result = await self.values.sum(state, Inputs(piece, inputs, own, self.local, beginner, elders))
        self._results.tried(parent, (result.shard, result.update))
        return result

    def holds_anchor(self, record: bytes) -> bool:
        """Whether updates can be applied here to the results of ``record``."""
        return self.state is not None and self._head == record

    async def apply_update(self, parent: bytes, piece: int, update: ShardRef) -> ShardRef:
        """Store the result that ``update`` makes of a piece of the results of ``parent``. Raises ResultRefused."""
        state = self._base_of(parent)
        if state is None:
            raise GossamerError("nothing that an update could be applied to")
        own = self._measure(parent, piece)
        apply = partial(self.values.apply, state, piece, update, own, beginner=self._is_beginner())
        result = await self._results.write_ahead(update, apply)
        self._results.tried(parent, (result, update))
        return result

    async def check_result(self, parent: bytes, piece: int, ref: ShardRef) -> None:
        """Raise ResultRefused unless this result, which is in the store, is finite and in proportion to our weights."""
        own = self._measure(parent, piece)
        await self.values.check(piece, ref, own, beginner=self._is_beginner())

    async def adopt(
        self, committed: CommittedRecord, record_hash: bytes, contributed: bool, *, due_s: float | None
    ) -> None:
        """Take the committed average, whose results are in the store, as the anchor, and re-base the live weights."""
        self._superseded = True
        pledge = self.pledges.get(committed.record.parent)
        if contributed:
            self.merges_without = 0
        if pledge is None or contributed:
            self._left_out.clear()
        else:
            self.merges_without += 1
            self._left_out.add(committed.record.parent)
            pledge = None
        async with self._taking:
            is_new = record_hash != self.stands_on
            await self.take(committed.record, record_hash, pledge, rebase=is_new, due_s=due_s)
        if len(self._left_out) == LEFT_OUT_MAX:
            self._left_out.clear()
        self.values.settle(committed.record)
        await self._forget_inputs(committed.record)
        await self._results.decided(committed.record.height, record_hash)

    async def _forget_inputs(self, record: MergeRecord) -> None:
        """A decided link needs no inputs: not its own, and not those offered to links of a branch left behind."""
        owner = _inputs(record.parent)
        for contributor in record.contributors:
            for ref in contributor.inputs:
                self._store.pin(ref, owner)
        parents = {record.parent, *self.pledges}
        self.pledges.clear()  # First of all: what is still being offered is released by whoever offers it.
        for parent in parents:
            await self._results.let_go(_inputs(parent))

    async def recover(
        self,
        committed: CommittedRecord,
        record_hash: bytes,
        *,
        rebase: bool,
        find: Callable[[bytes], CommittedRecord | None] = lambda _: None,
    ) -> None:
        """After a restart: find the anchor of the last commit again, fetching what the store has lost.

        ``rebase``: the checkpoint was taken before this merge, so the live weights must still be put onto it.
        ``find``: the committed record of that hash, if it is known. Nothing happens when a later merge was taken over
        meanwhile. Raises GossamerError when a result is nowhere to be had.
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
                    self.pledges.clear()  # Of weights that did not stand on this anchor.

    async def take(
        self,
        record: MergeRecord,
        record_hash: bytes,
        pledge: Pledge | None,
        *,
        rebase: bool,
        due_s: float | None,
    ) -> None:
        """Hold what ``record`` came to as the anchor; ``rebase``: put the live weights on it. ``pledge``: what of
        theirs is in it."""
        state = await self.values.assemble(record)
        if isinstance(state, Refused):
            raise GossamerError(f"a merge of which {state.text}", why="it would ruin the model")
        if rebase:
            # Pieces not averaged in this merge keep the node's progress. Which merge a checkpoint was based on is not
            # known: it may be this very one.
            keeps = self._superseded and self._head == record.parent and len(self._left_out) < LEFT_OUT_MAX
            base = _anchor_of(self.state) if self.state is not None and keeps else None
            moved = range(len(record.results)) if base is None else record.moved
            if pledge is not None:
                base = self.values.accounted_for(pledge, record, self.state)
            elif any(contribution.peer == self.local for contribution in record.contributors):
                base = None  # Of a life before this one, and nobody knows any more how much of it is in the average.
            parts = [(piece, at) for piece in moved for at in stretches(self.values.pieces.size(piece))]
            works = [[part] for part in parts] if self._trainer.layout.total > AT_ONCE_VALUES else [parts]
            await self._live.in_turns(partial(self.rebase, state, base, work) for work in works)
            self.stands_on = record_hash
            if pledge is None:
                log.info("caught up", height=record.height)
            else:
                self.tokens_at_anchor += pledge.weight
        self.state, self._head, self._head_record = state, record_hash, record
        duration_s = 0.0 if due_s is None else trio.current_time() - due_s
        await self._results.keep(record_hash, record)
        self.adopted(Adoption(record_hash, record, state, pledge.values if pledge else None, duration_s))

    def rebase(self, state: WholeState, base: Base | None, parts: Sequence[tuple[int, slice]]) -> None:
        """Put the live weights on the anchor of ``state``, and what was learned since ``base`` on top; None: nothing.

        ``parts``: pieces, and a stretch of each. To be called in the ``train`` lane.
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
        """What updates of the link after ``parent`` start from; None where weights travel. Raises GossamerError."""
        if not self.shape.by_update(first=parent == self.genesis):
            return None
        if parent != self._head or self.state is None:
            raise GossamerError("the anchor that this merge builds on is not held here")
        return self.state

    def _measure(self, parent: bytes, piece: int) -> Own:
        """Weights of ours to judge others' piece by, in the link after ``parent``."""
        pieces, pledge = self.values.pieces, self.pledges.get(parent)
        if pledge is not None:
            return lambda: pieces.cut(pledge.values, piece)
        # As a measure only, so that it need not wait for the end of a slice of inner steps.
        fragment, at = pieces.place(piece)
        return lambda: self._trainer.read(fragment)[at]

    def _is_beginner(self) -> bool:
        """Whether this node's weights may be no measure for others': early in its run, and based on no merge."""
        early = self._trainer.step < BEGINNER_TOKENS_SHARE * self._trainer.spec.train.steps
        return early and self.tokens_at_anchor == 0 and self._head == self.genesis

    def adopted(self, adoption: Adoption) -> None:
        """The live weights stand on that anchor now."""
        self._adoptions_in.send_nowait(adoption)

    def snapshot(self) -> Callable[[], torch.Tensor]:
        """The live weights of this moment, for a contribution. To be called in the ``train`` lane."""
        # A mix under way would come on top of the merge, which averages the same weights.
        self._void_mixes()
        return self._trainer.reading()


def _anchor_of(state: WholeState) -> Base:
    return lambda piece, at: state.piece(piece).anchor[at]


def _inputs(parent: bytes) -> str:
    return f"merge-inputs/{parent.hex()}"
