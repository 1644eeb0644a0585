"""The contents of merge blobs, and the arithmetic on them.

This module encodes contributions, averages them and applies the outer optimizer, all on the background
worker. It also holds the error-feedback residual of the sums that this node computes as an owner. A sum
enters the residual only after ``settle`` reports that it was committed.

Everything that must be bit-identical on all members is computed on the CPU from blob bytes, in the record's order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.gossip.blobs.manifests import Outliner, Shard
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.merge.host import InputRefused, ResultRefused
from gossamer.gossip.merge.messages import MergeRecord, PieceResult
from gossamer.gossip.messages import ShardRef
from gossamer.gossip.reputation import PeerLedger
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.merge_format import MergeForm
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.codec import BlockCodec
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.streaming import Encoded, encoded_difference
from gossamer.training.outer.mixing import Measured, Refused, check_peer_values
from gossamer.training.outer.partition_sums import Debt, Fault, Input, Step, Sum, Summing, followed
from gossamer.training.outer.partitions import Pieces
from gossamer.training.outer.rebasing import Difference, Origin
from gossamer.training.outer.state import (
    NextState,
    OuterState,
    WholeState,
    decode_state,
    encode_state,
    state_bytes,
)

Base = Callable[[int, slice], Origin]
"""Maps a partition and a block of it to the weights that progress is measured from."""

Own = Callable[[], Tensor]
"""Reads this node's weights in one partition, as the reference for checking other members' values.

They are its contribution if it made one, and otherwise its live weights. Called on the background worker.
"""

STATES_AT_ONCE, UPDATES_AT_ONCE = 2.25, 3
"""Volatile store capacity, in models: the old and new state; the sent, received and averaged pseudo-gradients."""
VALIDATED_MAX = 256
"""Limit on the results cached as valid in one round. It is reached only if many proposals fail."""
CACHED_SUMS_MAX = 4
"""Limit on the sums per partition and round that are cached for error feedback. Each failed plan leaves one
behind, along with all of its inputs.
"""


@dataclass(frozen=True, slots=True, eq=False)
class Pledge:
    """This node's snapshot for one round. ``weight`` is the number of tokens trained since the last merge."""

    read: Callable[[], Tensor]
    weight: int
    last: bool
    """True if this node has taken its last step."""
    told: dict[int, Encoded] = field(default_factory=dict)
    """The pseudo-gradient as sent, for each partition that was compressed lossily."""

    @property
    def values(self) -> Tensor:
        return self.read()


@dataclass(frozen=True, slots=True, eq=False)
class Inputs:
    """The inputs of one sum, in summation order, and the context needed to validate them."""

    piece: int
    shards: Sequence[tuple[PeerId, ShardRef, int]]
    own: Own
    local: PeerId
    beginner: bool
    """True if this node has trained too little for ``own`` to be a reliable reference."""
    elders: frozenset[PeerId]
    """Contributors so far ahead that their values are not checked against ``own``."""


@dataclass(frozen=True, slots=True, eq=False)
class _Applied:
    """The result of applying an update, and its blob."""

    step: Step
    shard: Shard


class MergeValues:
    """Encodes, averages and decodes the blobs of merges."""

    def __init__(self, live: LiveWeights, form: MergeForm, *, store: ShardStore, ledger: PeerLedger) -> None:
        self.form = form
        self.pieces = Pieces.of(
            live.trainer.layout, streaming=form.streaming, states=form.updates is not None
        )
        self._live = live
        self._store = store
        self._ledger = ledger
        self._updates = form.updates
        self._residuals = [Debt(size) for size in self.pieces.sizes]
        """Error-feedback residuals of this node's sums, per partition."""
        self._sums_made: dict[int, dict[ShardRef, Sum]] = {}
        """This round's lossily compressed sums, per partition."""
        self._applied: dict[tuple[int, ShardRef], ShardRef] = {}
        """Cached results of applying updates to ``_applied_to``. A merge asks for each up to three times."""
        self._applied_to: WholeState | None = None
        self._validated: set[tuple[int, ShardRef]] = set()
        """This round's validated results. Each is checked when it is computed, proposed and accepted."""
        self._states: dict[int, tuple[ShardRef, OuterState | NextState]] = {}
        """The latest result of each partition and its decoded state, which saves reading it again."""
        self.shape = form.shape(self.pieces)
        store.allow_volatile(
            int(STATES_AT_ONCE * sum(self.shape.states)) + UPDATES_AT_ONCE * sum(self.shape.updates)
        )

    async def offer(
        self, base: WholeState | None, pending: Pledge, moved: Sequence[int], owner: str
    ) -> list[ShardRef]:
        """Store and pin the ``moved`` partitions: as pseudo-gradients from ``base`` if given, else as weights."""
        updates = self._updates

        def encode() -> list[Shard]:
            if updates is None or base is None:
                return [Shard.of(FP32.encode(self.pieces.cut(pending.values, piece))) for piece in moved]
            shards = []
            for piece in moved:
                anchor, own = base.piece(piece).anchor, self.pieces.cut(pending.values, piece)
                data = encoded_difference(updates.codec, anchor, own)
                if not updates.codec.lossless:
                    pending.told[piece] = Encoded(updates.codec, data, len(own))
                shards.append(Shard.of(data))
            return shards

        shards = await self._live.beside(encode)
        return [await self._store.put(shard, owner=owner, volatile=True) for shard in shards]

    def accounted_for(self, pending: Pledge, record: MergeRecord, before: WholeState | None) -> Base:
        """Return the part of the snapshot that ``record`` includes, as the base for rebasing.

        ``before`` is the state that the pseudo-gradient was computed from. The compression error is excluded,
        so it stays in the live weights, unless no later merge could carry it.
        """
        sent = {} if pending.last and record.point >= self.form.points else pending.told

        def part(piece: int, at: slice) -> Origin:
            if before is None or piece not in sent:
                return self.pieces.cut(pending.values, piece)[at]
            return Difference(before.pieces[piece].whole().anchor[at], sent[piece].part(at))

        return part

    async def sum(self, base: WholeState | None, inputs: Inputs) -> PieceResult:
        """Store the weighted average and, if it is an update, the state that results from applying it.

        Raises InputRefused naming a contributor whose values are not finite, of the wrong scale, or an outlier.
        """
        peers = [peer for peer, _, _ in inputs.shards]
        payloads = [await self._store.view(ref) for _, ref, _ in inputs.shards]
        costs = self._live.costs
        outcome = await self._live.beside(
            lambda: self._made(base, inputs, payloads), cost_s=costs.mix_s + costs.copy_s
        )
        if isinstance(outcome, Fault):
            peer, refused = peers[outcome.number], outcome.refused
            self._ledger.note(peer, refused.code, refused.text)
            raise InputRefused(peer, refused.text)
        if isinstance(outcome, Shard):
            return PieceResult(piece=inputs.piece, shard=await self._store.put(outcome), update=None)
        assert base is not None
        update, total, stored = outcome
        ref = await self._store.put(update, volatile=True)
        if self.form.owes and not total.codec.lossless:
            self._remember_sum(inputs.piece, ref, total)
        self._start_from(base)
        shard = await self._store_applied(base, inputs.piece, ref, stored)
        return PieceResult(piece=inputs.piece, shard=shard, update=ref)

    def _remember_sum(self, piece: int, update: ShardRef, total: Sum) -> None:
        sums = self._sums_made.setdefault(piece, {})
        sums.pop(update, None)  # Reinsert it as the newest entry.
        sums[update] = total
        if len(sums) > CACHED_SUMS_MAX:
            del sums[next(iter(sums))]

    def _made(
        self, base: WholeState | None, inputs: Inputs, payloads: Sequence[Data]
    ) -> tuple[Shard, Sum, _Applied] | Shard | Fault:
        """Compute a sum in a single call, because each thread switch costs training more than the arithmetic.

        Returns the update, the sum behind it and the resulting state, or just the average if the merge
        exchanges weights.
        """
        summing = self._summing(base, inputs, payloads)
        total = summing.sum(None if base is None else self._residuals[inputs.piece].values())
        if isinstance(total, Fault):
            return total
        if base is None:
            return Shard.of(total.data)
        stored = self._outer_step(base.piece(inputs.piece), total.data, summing.measure, inputs.beginner)
        return Shard.of(total.data), total, stored

    def _outer_step(
        self, before: OuterState, update: Data, reference: Measured, warming_up: bool
    ) -> _Applied:
        assert self._updates is not None
        outliner = Outliner(state_bytes(len(before.anchor)))
        step = followed(self._updates, before, update, reference, beginner=warming_up, show=outliner.add)
        if isinstance(step, Refused):
            raise ResultRefused(step.code, step.text)
        return _Applied(step, outliner.shard(lambda: encode_state(step.state.whole())))

    def _summing(self, base: WholeState | None, inputs: Inputs, payloads: Sequence[Data]) -> Summing:
        codec: BlockCodec = FP32
        anchor: Tensor | None = None
        if base is not None and self._updates is not None:
            codec, anchor = self._updates.codec, base.piece(inputs.piece).anchor
        return Summing(
            [
                Input(data, weight, peer in inputs.elders)
                for data, (peer, _, weight) in zip(payloads, inputs.shards, strict=True)
            ],
            codec,
            anchor,
            Measured.of(inputs.own(), self.pieces.spans(inputs.piece)),
            own=next((n for n, (peer, _, _) in enumerate(inputs.shards) if peer == inputs.local), 0),
            compared=self.form.outliers == "leave-out",
        )

    async def apply(
        self, base: WholeState, piece: int, update: ShardRef, own: Own, *, beginner: bool
    ) -> ShardRef:
        """Apply a stored ``update`` to one partition of ``base`` and store the result. Raises ResultRefused.

        The result is validated against ``own`` in the same pass. If it is invalid, ``check`` refuses it later.
        """
        self._start_from(base)
        if (known := self._applied.get((piece, update))) is not None and self._store.holds(known):
            return known
        data = await self._store.view(update)

        def compute() -> _Applied:
            reference = Measured.of(own(), self.pieces.spans(piece))
            return self._outer_step(base.piece(piece), data, reference, beginner)

        return await self._store_applied(base, piece, update, await self._live.beside(compute))

    def _start_from(self, base: WholeState) -> None:
        if base is not self._applied_to:
            self._applied.clear()
            self._applied_to = base

    async def _store_applied(
        self, base: WholeState, piece: int, update: ShardRef, stored: _Applied
    ) -> ShardRef:
        result = await self._store.put(stored.shard, volatile=True)
        if base is self._applied_to:
            self._applied[piece, update] = result
        if stored.step.sound:
            self._mark_valid(piece, result)
            self._states[piece] = result, stored.step.state
        return result

    async def check(self, piece: int, ref: ShardRef, own: Own, *, beginner: bool) -> None:
        """Raise ResultRefused unless this stored result is finite and of a scale similar to the ``own`` weights."""
        if (piece, ref) in self._validated:
            return
        data = await self._store.view(ref)

        def fault() -> Refused | None:
            state = decode_state(data, self.pieces.size(piece))
            if isinstance(state, Refused):
                return state
            return check_peer_values(own(), state.anchor, self.pieces.spans(piece), beginner=beginner)

        if refused := await self._live.beside(fault):
            raise ResultRefused(refused.code, refused.text)
        self._mark_valid(piece, ref)

    def _mark_valid(self, piece: int, ref: ShardRef) -> None:
        if len(self._validated) >= VALIDATED_MAX:
            self._validated.clear()
        self._validated.add((piece, ref))

    async def assemble(self, record: MergeRecord) -> WholeState | Refused:
        """Return the state made of the stored results of ``record``, or the reason why they are invalid."""
        known = dict(self._states)
        pieces: list[OuterState | NextState] = []
        for piece, ref in enumerate(record.results):
            if piece not in known or known[piece][0] != ref:
                data = await self._store.view(ref)
                read = await self._live.beside(partial(decode_state, data, self.pieces.size(piece)))
                if isinstance(read, Refused):
                    return read
                known[piece] = ref, read
            pieces.append(known[piece][1])
        self._states = known
        return WholeState(tuple(pieces), passed=record.point / self.form.points)

    def settle(self, record: MergeRecord) -> None:
        """End the round: add the compression error of this node's committed sums to the residuals, and clear caches."""
        for piece, sums in self._sums_made.items():
            for update in record.updates:
                if update in sums:
                    self._residuals[piece].add(sums.pop(update))
        self._sums_made.clear()
        self._validated.clear()
        self._applied.clear()
        self._applied_to = None

    async def reckon_debts(self) -> None:
        """Compute the error-feedback residuals after a merge, so that the next merge need not."""
        await self._live.beside(lambda: [residual.values() for residual in self._residuals], cost_s=0.0)
