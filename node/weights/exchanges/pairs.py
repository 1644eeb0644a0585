"""Symmetric NoLoCo exchanges: two members meet, and both take an outer step or neither does.

A *meeting* consists of an accepted offer, a download of the partner's weights, and a receipt in each
direction. A member steps (``training.outer.optimizers.pair_step``) once it holds the partner's weights and
receipt. A lost receipt leaves one side without its step, and that side counts it. Training continues
throughout: ``live <- live + (next start - own end)``.

If all members finished their inner steps together, all would send offers and find the others busy. So a coin
flip decides whether a member offers at once or first waits for an offer.

Merges must call ``cancel_mixes`` when they change the weights.
"""

import contextlib
import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
import torch
import trio

from gossamer.common.cbor import encode
from gossamer.common.errors import CallRefused, GossamerError, MalformedMessage
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import BlobRef
from gossamer.node.status import MixReport
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.exchanges.messages import (
    PAIR_PROTOCOL,
    PairAccept,
    PairBusy,
    PairClaim,
    PairOffer,
    PairReceipt,
    PairReply,
    PairRequest,
)
from gossamer.node.weights.exchanges.partners import Partners
from gossamer.node.weights.pacing.schedule import Exchange
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.mixing import RejectedValues, check_peer_values, decode_or_reject
from gossamer.training.outer.optimizers import PairSide, pair_step
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import PairsSpec

log = structlog.get_logger()

PURPOSE = "gossamer/pair-receipt/1"
MEETING_S_MAX = 30.0
OFFER_WAIT_S = 2.0
"""How long a node waits for an offer before it sends its own."""
OFFERS_MAX = 8
RECEIPTS_MAX = 3
"""Limit on how often an unanswered receipt is sent."""


@dataclass(slots=True, eq=False)
class _Meeting:
    peer: PeerId
    own: PairSide
    offered: BlobRef
    theirs: BlobRef
    epoch: int
    step: int
    """The step at which this node took its snapshot."""
    ended: trio.Event = field(default_factory=trio.Event)
    pulled: trio.Event = field(default_factory=trio.Event)
    side: PairSide | None = None
    """The partner's weights, once fetched and validated."""
    answering: trio.Lock = field(default_factory=trio.Lock)
    """Held while a receipt is answered. The partner may resend it before the download has finished."""
    reply: PairReceipt | None = None
    """This node's receipt, once it has stepped."""


class PairExchanger:
    def __init__(
        self,
        swarm: Swarm,
        trainer: TrainerHandle,
        *,
        spec: RunSpec,
        store: BlobStore,
        fetcher: BlobFetcher,
        partners: Partners,
        is_far_ahead: Callable[[PeerId], bool],
        limiter: RateLimiter | None,
    ) -> None:
        assert isinstance(spec.outer, PairsSpec)
        self._outer = spec.outer
        self._codec = WEIGHT_CODECS[spec.exchange.wire]
        self._every_steps = spec.exchange.every_steps
        self._swarm = swarm
        self._trainer = trainer
        self._store = store
        self._fetcher = fetcher
        self._partners = partners
        self._is_far_ahead = is_far_ahead
        self._limiter = limiter
        self._reset_outer_state()
        self._epoch = 0
        self._asking = False
        self._meeting: _Meeting | None = None
        self._met = trio.Event()
        self._answered: tuple[PairClaim, PairReceipt] | None = None
        """The last receipt sent in reply, in case the partner asks again."""
        self._serial = 0
        self.mixes = 0
        self.mixes_failed = 0
        self.one_sided = 0
        """Meetings in which the partner may have stepped although this node did not."""
        self.last_mix: MixReport | None = None

    def serve(self, nursery: trio.Nursery) -> None:
        """Start answering requests. Call this once, after the initial weights or the checkpoint are loaded."""
        self._nursery = nursery
        self.cancel_mixes()
        limits = dataclasses.replace(self._swarm.limits, call_timeout_s=MEETING_S_MAX)
        self._swarm.serve(PAIR_PROTOCOL, PairRequest, self._answer, limits=limits)

    def cancel_mixes(self) -> None:
        """Invalidate any meeting in progress, because a merge took or rebased its weights. Training worker only."""
        self._epoch += 1
        with contextlib.suppress(WeightsUnavailable):  # This is called again for the next trainer.
            self._reset_outer_state()

    def _reset_outer_state(self) -> None:
        self._start, self._start_step = self._trainer.read(), self._trainer.step
        self._momentum = torch.zeros_like(self._start)

    async def exchange(self, due: Exchange) -> None:
        """Meet one member, as initiator or responder. Failures are counted and logged, never raised."""
        if (
            self._swarm.rng.random()
            >= Schedule.of(self._trainer.spec).at(due.step / self._trainer.spec.train.steps).probability
        ):
            return
        if self._meeting is None and self._swarm.rng.random() < 0.5:
            with trio.move_on_after(OFFER_WAIT_S):
                await self._met.wait()
        if self._meeting is not None:
            return await self._meeting.ended.wait()
        if not self._ready():
            return  # This node has just met a peer as the responder.
        self._asking = True
        try:
            if not await self._ask():
                self.mixes_failed += 1
        except (GossamerError, OSError) as error:
            self.mixes_failed += 1
            log.info("no meeting", reason=str(error))
        finally:
            self._asking = False

    async def _ask(self) -> bool:
        epoch, step = self._epoch, self._trainer.step
        own = await self._snapshot_side()
        owner, offered = await self._store_side(own)
        try:
            for peer in self._partners.choose(OFFERS_MAX):
                theirs = await self._offer(peer, offered)
                if theirs is not None:
                    meeting = _Meeting(peer, own, offered, theirs, epoch, step)
                    with trio.move_on_after(MEETING_S_MAX):
                        return await self._complete(meeting)
                    return False
        finally:
            await self._store.release(owner)
        return False

    async def _offer(self, peer: PeerId, offered: BlobRef) -> BlobRef | None:
        """Return the blob that ``peer`` offers in return, or None if it declines."""
        try:
            await self._swarm.reach(peer)
            reply = await self._call(peer, PairOffer(blob=offered))
        except GossamerError as error:
            log.info("no meeting", peer=peer, reason=error.what)
            return None
        return reply.blob if isinstance(reply, PairAccept) else None

    async def _complete(self, meeting: _Meeting) -> bool:
        """Fetch the partner's weights, exchange receipts and step. Return whether this node stepped."""
        await self._pull(meeting)
        if meeting.side is None:
            return False
        receipt = self._receipt(meeting)
        for _ in range(RECEIPTS_MAX):
            try:
                reply = await self._call(meeting.peer, receipt)
            except CallRefused:
                return False
            except GossamerError:
                continue
            if isinstance(reply, PairReceipt) and self._is_valid_receipt(reply, meeting):
                return await self._step(meeting)
            self._swarm.report(meeting.peer, "malformed", "a receipt that does not match the meeting")
            return False
        self.one_sided += 1
        return False

    async def _call(self, peer: PeerId, request: PairOffer | PairReceipt) -> PairReply:
        return await self._swarm.call(
            peer, PAIR_PROTOCOL, request, PairReply, timeout_s=MEETING_S_MAX / RECEIPTS_MAX
        )

    async def _answer(self, peer: PeerId, request: PairOffer | PairReceipt) -> PairReply:
        if isinstance(request, PairOffer):
            return await self._on_offer(peer, request)
        return await self._on_receipt(peer, request)

    async def _on_offer(self, peer: PeerId, offer: PairOffer) -> PairAccept | PairBusy:
        if self._swarm.reputation.is_blocked(peer):
            raise CallRefused("banned", "this node does not serve you for now")
        if offer.blob.size != self._codec.size_bytes(2 * len(self._start)):
            self._swarm.report(peer, "shape", f"an offer of {offer.blob.size} bytes")
            raise CallRefused("shape", "the offer is of another model")
        busy = self._asking or self._meeting is not None or not self._ready()
        if busy or not self._partners.may_mix_with(peer):
            return PairBusy()
        # Claim the meeting before the first await, so that a concurrent offer gets PairBusy.
        placeholder = PairSide(self._start, self._start)
        meeting = _Meeting(peer, placeholder, offer.blob, offer.blob, self._epoch, self._trainer.step)
        self._meeting = meeting
        self._met.set()
        self._met = trio.Event()
        try:
            meeting.own = await self._snapshot_side()
            owner, meeting.offered = await self._store_side(meeting.own)
        except (GossamerError, OSError) as error:
            self._end(meeting)
            raise CallRefused("full", str(error)) from error
        except trio.Cancelled:  # The initiator's call timed out.
            self._end(meeting)
            raise
        self._nursery.start_soon(self._attend, meeting, owner)
        return PairAccept(blob=meeting.offered)

    async def _attend(self, meeting: _Meeting, owner: str) -> None:
        """Fetch the partner's weights, wait until the meeting ends or times out, and clean up."""
        with trio.move_on_after(MEETING_S_MAX):
            await self._pull(meeting)
            await meeting.ended.wait()
        meeting.pulled.set()
        if self._meeting is meeting:
            self.mixes_failed += 1
            self._end(meeting)
        await self._store.release(owner)

    async def _on_receipt(self, peer: PeerId, receipt: PairReceipt) -> PairReceipt:
        if self._answered is not None and self._answered[0] == receipt.claim:
            return self._answered[1]
        meeting = self._meeting
        if meeting is None or meeting.peer != peer or not self._is_valid_receipt(receipt, meeting):
            raise CallRefused("no-meeting", "there is no such meeting, or not any more")
        async with meeting.answering:
            if meeting.reply is None:
                meeting.reply = await self._step_and_answer(meeting)
                self._answered = receipt.claim, meeting.reply
            return meeting.reply

    async def _step_and_answer(self, meeting: _Meeting) -> PairReceipt:
        await meeting.pulled.wait()
        if meeting.side is None or not await self._step(meeting):
            self._end(meeting)
            raise CallRefused("void", "what was brought could not be used here")
        self._end(meeting)
        return self._receipt(meeting)

    def _end(self, meeting: _Meeting) -> None:
        if self._meeting is meeting:
            self._meeting = None
        meeting.ended.set()

    def _ready(self) -> bool:
        """Return whether half an exchange interval has passed since the last meeting, so there is progress to share."""
        return 2 * (self._trainer.step - self._start_step) >= self._every_steps

    async def _snapshot_side(self) -> PairSide:
        start = self._start
        end = await self._trainer.in_background(self._trainer.read)
        return PairSide(start, end)

    async def _store_side(self, own: PairSide) -> tuple[str, BlobRef]:
        """Store and pin ``own`` for the partner. Return the pin's owner and the blob reference."""
        data = await self._trainer.in_background(lambda: self._codec.encode(torch.cat([own.start, own.end])))
        self._serial += 1
        owner = f"pair/{self._serial}"
        return owner, await self._store.put(data, owner=owner, volatile=True)

    async def _pull(self, meeting: _Meeting) -> None:
        try:
            data = await self._fetcher.fetch(
                meeting.theirs, [meeting.peer], timeout_s=MEETING_S_MAX, limiter=self._limiter
            )
        except MalformedMessage as error:
            self._swarm.report(meeting.peer, "malformed", error.what)
            return meeting.pulled.set()
        except GossamerError as error:
            log.info("pull failed", peer=meeting.peer, reason=error.what)
            return meeting.pulled.set()
        side = await self._trainer.in_background(lambda: self._checked(meeting, data))
        if isinstance(side, RejectedValues):
            self._swarm.report(meeting.peer, side.code, side.text)
        else:
            meeting.side = side
        meeting.pulled.set()

    def _checked(self, meeting: _Meeting, data: bytes) -> PairSide | RejectedValues:
        count, spans = len(meeting.own.start), self._trainer.layout.spans
        values = decode_or_reject(self._codec, data, 2 * count)
        if isinstance(values, RejectedValues):
            return values
        side = PairSide(values[:count], values[count:])
        warming_up = self._is_far_ahead(meeting.peer)
        for own, theirs in ((meeting.own.start, side.start), (meeting.own.end, side.end)):
            if refused := check_peer_values(own, theirs, spans, warming_up=warming_up):
                return refused
        return side

    def _receipt(self, meeting: _Meeting) -> PairReceipt:
        claim = PairClaim(run=self._swarm.run, offered=meeting.offered, held=meeting.theirs)
        return PairReceipt(claim=claim, signature=self._swarm.signer.sign(PURPOSE, encode(claim)))

    def _is_valid_receipt(self, receipt: PairReceipt, meeting: _Meeting) -> bool:
        expected = PairClaim(run=self._swarm.run, offered=meeting.theirs, held=meeting.offered)
        return receipt.claim == expected and self._swarm.signer.verify(
            meeting.peer, PURPOSE, encode(expected), receipt.signature
        )

    async def _step(self, meeting: _Meeting) -> bool:
        """Take the outer step unless a merge intervened, and return whether it was applied."""
        side, momentum = meeting.side, self._momentum
        assert side is not None
        # Both members must sum in the same order.
        group = [meeting.own, side] if self._swarm.signer.peer < meeting.peer else [side, meeting.own]
        start, momentum = await self._trainer.in_background(
            lambda: pair_step(
                meeting.own, group, momentum, rate=self._outer.rate, momentum_factor=self._outer.momentum
            ),
            cost_s=self._trainer.costs.mix_s,
        )
        applied = await self._trainer.between_steps(lambda: self._apply(meeting, start, momentum))
        self.mixes += applied
        return applied

    def _apply(self, meeting: _Meeting, start: torch.Tensor, momentum: torch.Tensor) -> bool:
        # Merges also rebase on the training worker, so the epoch cannot change during this call.
        if meeting.epoch != self._epoch:
            return False
        self._trainer.add(None, start - meeting.own.end)
        self._start, self._momentum, self._start_step = start, momentum, meeting.step
        return True
