"""What the shards of merges hold, and the arithmetic on them: nothing of who agrees on what, or when.

Owns the bytes of contributions, sums and results, made and read beside training. Where merges move by updates it also
owns what the sums that this node made for everybody have left out so far, a debt settled by the caller, who knows what
has become of a sum.

Bits: everything that must be equal on all members is computed on the CPU from shard bytes, in the order of the record.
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
"""Weights from which progress is reckoned: those of a piece, a stretch at a time."""

Own = Callable[[], Tensor]
"""This node's weights in one piece, the measure for others': pledged, or for a mere checker live. Read beside
training."""

STATES_AT_ONCE, UPDATES_AT_ONCE = 2.25, 3
"""The state that a merge leads to and the one before; what this node tells, what it is told, and the sums."""
SOUND_KEPT = 256
"""Results remembered as sound within one link: more are only seen where many proposals fail."""
SUMS_KEPT = 4
"""Sums of a piece of which this node knows what they leave out, the latest within one link: a plan that fails leaves
one behind, with all that went into it."""


@dataclass(frozen=True, slots=True, eq=False)
class Pledge:
    """What this node has for one link: its live weights of one moment, and what was learned for them."""

    read: Callable[[], Tensor]
    weight: int
    last: bool
    """Whether this node learns no more."""
    told: dict[int, Encoded] = field(default_factory=dict)
    """By piece that a codec has thinned out: what others are told of the way from the anchor."""

    @property
    def values(self) -> Tensor:
        """Those weights."""
        return self.read()


@dataclass(frozen=True, slots=True, eq=False)
class Inputs:
    """The inputs of one sum, in the order of summation, and what is needed to judge them."""

    piece: int
    shards: Sequence[tuple[PeerId, ShardRef, int]]
    own: Own
    local: PeerId
    beginner: bool
    """Whether those may be no measure at all."""
    elders: frozenset[PeerId]
    """Who has learned so much more that they are none."""


@dataclass(frozen=True, slots=True, eq=False)
class _Stored:
    """Where an update leads to, and the same as it is stored."""

    step: Step
    shard: Shard


class MergeValues:
    """Makes and reads the shards of merges."""

    def __init__(self, live: LiveWeights, form: MergeForm, *, store: ShardStore, ledger: PeerLedger) -> None:
        self.form = form
        self.pieces = Pieces.of(
            live.trainer.layout, streaming=form.streaming, states=form.updates is not None
        )
        self._live = live
        self._store = store
        self._ledger = ledger
        self._updates = form.updates
        self._debts = [Debt(size) for size in self.pieces.sizes]
        """Of this node's sums, piece by piece."""
        self._sums_made: dict[int, dict[ShardRef, Sum]] = {}
        """By piece, those of this link that leave something out."""
        self._applied: dict[tuple[int, ShardRef], ShardRef] = {}
        """Where updates of pieces of ``_applied_to`` have led to: a merge asks for it up to three times."""
        self._applied_to: WholeState | None = None
        self._found_sound: set[tuple[int, ShardRef]] = set()
        """Results of this link: a merge asks for the same ones when they are made, proposed and accepted."""
        self._states: dict[int, tuple[ShardRef, OuterState | NextState]] = {}
        """By piece, the result that was worked out or taken last and what it holds: it need not be read again."""
        self.shape = form.shape(self.pieces)
        store.allow_volatile(
            int(STATES_AT_ONCE * sum(self.shape.states)) + UPDATES_AT_ONCE * sum(self.shape.updates)
        )

    async def offer(
        self, base: WholeState | None, pledge: Pledge, moved: Sequence[int], owner: str
    ) -> list[ShardRef]:
        """Store the ``moved`` pieces as they are, or without what they have in common with ``base``; pinned."""
        updates = self._updates

        def encode() -> list[Shard]:
            if updates is None or base is None:
                return [Shard.of(FP32.encode(self.pieces.cut(pledge.values, piece))) for piece in moved]
            shards = []
            for piece in moved:
                anchor, own = base.piece(piece).anchor, self.pieces.cut(pledge.values, piece)
                data = encoded_difference(updates.codec, anchor, own)
                if not updates.codec.lossless:
                    pledge.told[piece] = Encoded(updates.codec, data, len(own))
                shards.append(Shard.of(data))
            return shards

        shards = await self._live.beside(encode)
        return [await self._store.put(shard, owner=owner, volatile=True) for shard in shards]

    def accounted_for(self, pledge: Pledge, record: MergeRecord, before: WholeState | None) -> Base:
        """What of the pledged weights ``record`` has, which counts them. What is beyond has yet to be told, as long as
        another merge will follow that could tell of it. ``before``: the state that they were told from."""
        told = {} if pledge.last and record.point >= self.form.points else pledge.told

        def part(piece: int, at: slice) -> Origin:
            if before is None or piece not in told:
                return self.pieces.cut(pledge.values, piece)[at]
            return Difference(before.pieces[piece].whole().anchor[at], told[piece].part(at))

        return part

    async def sum(self, base: WholeState | None, inputs: Inputs) -> PieceResult:
        """Store the weighted average, and what it leads to where it is one of updates.

        Raises InputRefused naming the contributor whose values are not finite, out of all proportion, or unlike those
        of all others.
        """
        peers = [peer for peer, _, _ in inputs.shards]
        arrived = [await self._store.view(ref) for _, ref, _ in inputs.shards]
        costs = self._live.costs
        made = await self._live.beside(
            lambda: self._made(base, inputs, arrived), cost_s=costs.mix_s + costs.copy_s
        )
        if isinstance(made, Fault):
            peer, refused = peers[made.number], made.refused
            self._ledger.note(peer, refused.code, refused.text)
            raise InputRefused(peer, refused.text)
        if isinstance(made, Shard):
            return PieceResult(piece=inputs.piece, shard=await self._store.put(made), update=None)
        assert base is not None
        update, total, stored = made
        ref = await self._store.put(update, volatile=True)
        if self.form.owes and not total.codec.lossless:
            self._remember_sum(inputs.piece, ref, total)
        self._start_from(base)
        shard = await self._keep_applied(base, inputs.piece, ref, stored)
        return PieceResult(piece=inputs.piece, shard=shard, update=ref)

    def _remember_sum(self, piece: int, update: ShardRef, total: Sum) -> None:
        made = self._sums_made.setdefault(piece, {})
        made.pop(update, None)  # So that it is the latest.
        made[update] = total
        if len(made) > SUMS_KEPT:
            del made[next(iter(made))]

    def _made(
        self, base: WholeState | None, inputs: Inputs, arrived: Sequence[Data]
    ) -> tuple[Shard, Sum, _Stored] | Shard | Fault:
        """Everything that a sum takes, in one go: each change of threads costs training more than the arithmetic.

        An update, what it is made of, and where it leads to; or the average alone, where weights travel."""
        summing = self._summing(base, inputs, arrived)
        total = summing.sum(None if base is None else self._debts[inputs.piece].values())
        if isinstance(total, Fault):
            return total
        if base is None:
            return Shard.of(total.data)
        stored = self._follow(base.piece(inputs.piece), total.data, summing.measure, inputs.beginner)
        return Shard.of(total.data), total, stored

    def _follow(self, before: OuterState, update: Data, measure: Measured, beginner: bool) -> _Stored:
        assert self._updates is not None
        outliner = Outliner(state_bytes(len(before.anchor)))
        step = followed(self._updates, before, update, measure, beginner=beginner, show=outliner.add)
        if isinstance(step, Refused):
            raise ResultRefused(step.code, step.text)
        return _Stored(step, outliner.shard(lambda: encode_state(step.state.whole())))

    def _summing(self, base: WholeState | None, inputs: Inputs, arrived: Sequence[Data]) -> Summing:
        codec: BlockCodec = FP32
        anchor: Tensor | None = None
        if base is not None and self._updates is not None:
            codec, anchor = self._updates.codec, base.piece(inputs.piece).anchor
        return Summing(
            [
                Input(data, weight, peer in inputs.elders)
                for data, (peer, _, weight) in zip(arrived, inputs.shards, strict=True)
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
        """Store the state of ``piece`` that ``update``, which is in the store, leads to. Raises ResultRefused.

        It is measured at once, by ``own`` weights; what ``check`` would refuse is left to be refused there.
        """
        self._start_from(base)
        if (known := self._applied.get((piece, update))) is not None and self._store.holds(known):
            return known
        data = await self._store.view(update)

        def work_out() -> _Stored:
            measure = Measured.of(own(), self.pieces.spans(piece))
            return self._follow(base.piece(piece), data, measure, beginner)

        return await self._keep_applied(base, piece, update, await self._live.beside(work_out))

    def _start_from(self, base: WholeState) -> None:
        if base is not self._applied_to:
            self._applied.clear()
            self._applied_to = base

    async def _keep_applied(
        self, base: WholeState, piece: int, update: ShardRef, stored: _Stored
    ) -> ShardRef:
        led_to = await self._store.put(stored.shard, volatile=True)
        if base is self._applied_to:
            self._applied[piece, update] = led_to
        if stored.step.sound:
            self._remember_sound(piece, led_to)
            self._states[piece] = led_to, stored.step.state
        return led_to

    async def check(self, piece: int, ref: ShardRef, own: Own, *, beginner: bool) -> None:
        """Raise ResultRefused unless this result, in the store, is finite and in proportion to ``own`` weights."""
        if (piece, ref) in self._found_sound:
            return
        data = await self._store.view(ref)

        def fault() -> Refused | None:
            state = decode_state(data, self.pieces.size(piece))
            if isinstance(state, Refused):
                return state
            return check_peer_values(own(), state.anchor, self.pieces.spans(piece), beginner=beginner)

        if refused := await self._live.beside(fault):
            raise ResultRefused(refused.code, refused.text)
        self._remember_sound(piece, ref)

    def _remember_sound(self, piece: int, ref: ShardRef) -> None:
        if len(self._found_sound) >= SOUND_KEPT:
            self._found_sound.clear()
        self._found_sound.add((piece, ref))

    async def assemble(self, record: MergeRecord) -> WholeState | Refused:
        """The state that ``record`` left, whose results are in the store, or what is wrong with them."""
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
        """A link is decided: which of this node's sums counted, if any."""
        for piece, made in self._sums_made.items():
            for update in record.updates:
                if update in made:
                    self._debts[piece].add(made.pop(update))
        self._sums_made.clear()
        self._found_sound.clear()
        self._applied.clear()
        self._applied_to = None

    async def reckon_debts(self) -> None:
        """Work out behind a merge what its sums have left out, so that the next one need not."""
        await self._live.beside(lambda: [debt.values() for debt in self._debts], cost_s=0.0)
