"""Lets members with the same held-out data keep the same best merge.

Members measure different merges, and one that joins late or restarts misses some. Once a loss has clearly risen, and
at the end of the run, they therefore compare their best merges, and fetch the one with the lowest reported loss. A
node takes it only if it was a merge of this run, and if its own measurement does not find it clearly worse.
"""

import contextlib
from collections import Counter
from collections.abc import Sequence
from functools import partial

import structlog
import trio
from blake3 import blake3

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.node.curve.choice import undone_heights
from gossamer.node.curve.history import BestMerge, Curve, least_rise
from gossamer.node.curve.seen_merges import fingerprint, fingerprint_of
from gossamer.node.curve.storage import best_path
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.rules.plans import rank_of
from gossamer.node.state.weight_files import decode_weights
from gossamer.node.status import CurvePoint, MergeReport
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import TrainerPaused
from gossamer.node.weights.evaluation.messages import (
    BEST_MERGE_PROTOCOL,
    BestMergeOffer,
    BestWeights,
    MergeSeen,
    OfferedMerge,
    WantBestMerge,
    WantBestWeights,
    WantMergeSeen,
)
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.defaults import is_for_strangers

Request = WantBestMerge | WantBestWeights | WantMergeSeen

ASKED_MAX = 64
FETCHES_MAX = 4
"""From one member, which could otherwise keep this node downloading. The count starts again at the final merge."""
PEERS_MAX = 1024
REST_S = 2.0
HEADER_BYTES = 4096
FETCH_S_MIN, FETCH_BYTES_PER_S_MIN = 30.0, 100_000
WAIT_S_MAX = 600.0
"""The longest that the end of a run waits for a download, be it this node's or another member's."""

log = structlog.get_logger()


def is_promising(offer: OfferedMerge, curve: Curve) -> bool:
    """Return whether ``offer`` may become the run's model. Losses in different precisions are not comparable."""
    if curve.best is None or not curve.points or offer.weights.hex() == curve.best.report.weights_hash:
        return False
    if offer.height >= curve.points[-1].height:
        return False
    if offer.precision != curve.precision:
        return offer.is_clear
    has_risen = curve.points[-1].loss - offer.loss > least_rise(offer.loss)
    return (offer.loss, offer.height) < curve.best.rank and (offer.is_clear or has_risen)


class BestSharing:
    def __init__(
        self, node: Node[Mode], trainer: TrainerHandle, recorder: CurveRecorder, chain: MergeChain
    ) -> None:
        self._node = node
        self._swarm = node.contact.swarm
        self._trainer = trainer
        self._recorder = recorder
        self._chain = chain
        self._comparing, self._hashing = trio.Lock(), trio.Lock()
        self._is_due = trio.Event()
        self._considered: dict[PeerId, bytes] = {}
        """The weights hash of the offer on which this node has last decided, by member."""
        self._fetched: dict[PeerId, list[bytes]] = {}
        self._served: tuple[str, BlobRef] | None = None
        self._settled: tuple[bytes, Curve, list[PeerId]] | None = None

    @property
    def _chosen(self) -> bytes:
        curve = self._recorder.curve
        return bytes.fromhex(curve.best.report.weights_hash) if curve.best and curve.better_merge() else b""

    @property
    def _file_bytes_max(self) -> int:
        return HEADER_BYTES + 4 * self._trainer.layout.total

    @property
    def _fetch_s(self) -> float:
        return FETCH_S_MIN + self._file_bytes_max / FETCH_BYTES_PER_S_MIN

    def start(self, nursery: trio.Nursery) -> None:
        self._swarm.serve(BEST_MERGE_PROTOCOL, Request, self._answer)
        nursery.start_soon(self._follow_curve)
        nursery.start_soon(self._compare_when_due)

    async def settle(self) -> None:
        """Agree with the members that are present after the final merge, because any of them may be about to stop."""
        head, members = self._chain.head, self._members()
        if self._settled == (head, self._recorder.curve, members):
            return
        if self._settled is None or self._settled[0] != head:
            self._fetched.clear()
        with trio.move_on_after(min(self._fetch_s, WAIT_S_MAX)) as waiting:
            await self._compare()
            while self._chosen and await self._is_wanted():  # noqa: ASYNC110
                await trio.sleep(REST_S)
        if waiting.cancelled_caught:  # A slow download goes on in the background.
            self._is_due.set()
        self._settled = head, self._recorder.curve, members

    async def _is_wanted(self) -> bool:
        return any(offer.is_considering for offer in (await self._offers()).values())

    async def _follow_curve(self) -> None:
        while True:
            await self._recorder.measured.wait()
            if self._chosen:
                self._is_due.set()

    async def _compare_when_due(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due = trio.Event()
            await self._compare()
            await trio.sleep(REST_S)

    # --- asking ---

    async def _compare(self) -> None:
        if not self._recorder.can_measure or self._recorder.curve.best is None:
            return
        async with self._comparing:
            offers = [(peer, offer.merge) for peer, offer in (await self._offers()).items() if offer.merge]
            for peer, offer in sorted(offers, key=lambda each: (each[1].loss, each[1].height)):
                try:
                    await self._consider(peer, offer)
                except (GossamerError, TrainerPaused, OSError, ValueError) as error:
                    log.info("did not get a member's best merge", peer=peer, error=str(error))
                if offer.is_clear and (peer in self._considered or len(self._considered) < PEERS_MAX):
                    self._considered[peer] = offer.weights

    async def _offers(self) -> dict[PeerId, BestMergeOffer]:
        want = WantBestMerge(sample=self._proof_of(self._swarm.local), chosen=self._chosen)
        return await self._ask_all(self._members(), want, BestMergeOffer)

    async def _consider(self, peer: PeerId, offer: OfferedMerge) -> None:
        fetched = self._fetched.get(peer, [])
        has_room = len(fetched) < FETCHES_MAX and len(self._fetched) < PEERS_MAX
        if not has_room or offer.weights in fetched or not is_promising(offer, self._recorder.curve):
            return
        if not await self._was_merged(offer):
            raise ValueError(f"nothing confirms that it is merge {offer.height} of this run")
        self._fetched[peer] = [*fetched, b""]  # A failed attempt counts, but may be repeated.
        reply = await self._swarm.call(peer, BEST_MERGE_PROTOCOL, WantBestWeights(offer.weights), BestWeights)
        if reply.blob.size > self._file_bytes_max:
            raise ValueError(f"a file of {reply.blob.size:,} bytes")
        blob = await self._node.fetcher.fetch_blob(reply.blob, [peer], timeout_s=self._fetch_s)
        weights = await self._trainer.in_background(partial(decode_weights, blob.data, offer.weights.hex()))
        if weights.shape != (self._trainer.layout.total,):
            raise ValueError("the weights of another model")
        self._fetched[peer] = [*fetched, offer.weights]
        if await self._recorder.consider(_as_best(offer), weights):
            log.info("took over a member's best merge", peer=peer, height=offer.height)

    async def _was_merged(self, offer: OfferedMerge) -> bool:
        """Trust this node's own memory, or else most of the members that remember. Strangers have no say."""
        head = self._chain.head_record
        if (
            head is None
            or not (0 if rank_of(self._node.spec) else 1) <= offer.height < head.record.height
            or offer.height in undone_heights(self._chain)
        ):
            return False
        claimed = fingerprint(offer.record, offer.weights)
        if own := self._recorder.seen.at(offer.height):
            return own == claimed
        stewards = self._node.contact.stewardship.known.stewards
        witnesses = stewards if stewards or is_for_strangers(self._node.spec) else self._members()
        answers = await self._ask_all(witnesses, WantMergeSeen(offer.height), MergeSeen)
        votes = Counter(answer.fingerprint == claimed for answer in answers.values() if answer.fingerprint)
        return votes[True] > votes[False]

    def _members(self) -> list[PeerId]:
        """A node that joins a finished run may have the final merge before it has had any heartbeat."""
        voters, connected = self._chain.current_round.members, self._swarm.transport.peers()
        present = {*self._node.contact.members.alive(trio.current_time()), *connected.intersection(voters)}
        return sorted(present, key=lambda peer: (peer not in voters, peer))[:ASKED_MAX]

    async def _ask_all[T: GossipMessage](
        self, peers: Sequence[PeerId], want: Request, kind: type[T]
    ) -> dict[PeerId, T]:
        answers: dict[PeerId, T] = {}

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(GossamerError):
                answers[peer] = await self._swarm.call(peer, BEST_MERGE_PROTOCOL, want, kind)

        async with trio.open_nursery() as nursery:
            for peer in peers:
                if peer != self._swarm.local and not self._swarm.reputation.is_blocked(peer):
                    nursery.start_soon(ask, peer)
        return answers

    def _proof_of(self, peer: PeerId) -> bytes:
        return blake3(f"{self._recorder.curve.sample}{peer}".encode()).digest()

    # --- answering ---

    async def _answer(self, peer: PeerId, want: Request) -> GossipMessage:
        if self._swarm.reputation.is_blocked(peer):
            raise CallRefused("banned", "this node does not serve you for now")
        if isinstance(want, WantMergeSeen):
            best = self._recorder.curve.best
            is_kept = best is not None and best.point.height == want.height
            return MergeSeen(
                fingerprint_of(best.report) if best and is_kept else self._recorder.seen.at(want.height)
            )
        if isinstance(want, WantBestWeights):
            return BestWeights(await self._blob_of(want.weights.hex()))
        return self._offer_to(peer, want)

    def _offer_to(self, peer: PeerId, want: WantBestMerge) -> BestMergeOffer:
        curve = self._recorder.curve
        if not curve.sample or want.sample != self._proof_of(peer):
            raise CallRefused("other-data", "this node holds out other data")
        if curve.best is None:
            return BestMergeOffer(merge=None, is_considering=False)
        offer = _as_offer(curve.best, curve)
        is_new = want.chosen not in (b"", offer.weights, self._considered.get(peer))
        if is_considering := is_new and self._recorder.can_measure:
            self._is_due.set()
        return BestMergeOffer(merge=offer, is_considering=is_considering)

    async def _blob_of(self, weights: str) -> BlobRef:
        """Serve the file of the best merge, without a copy."""
        async with self._hashing:
            best = self._recorder.curve.best
            if best is None or best.report.weights_hash != weights:
                raise CallRefused("no-merge", "this node does not keep that merge")
            if self._served is None or self._served[0] != weights:
                try:
                    ref, manifest = await manifest_of(await self._node.runtime.disk.view(best_path(best)))
                except OSError as error:
                    raise CallRefused("no-merge", "this node cannot read that merge") from error
                self._node.store.add_file_backed(manifest, best_path(best), 0)
                self._served = weights, ref
            return self._served[1]


def _as_offer(best: BestMerge, curve: Curve) -> OfferedMerge:
    return OfferedMerge(
        height=best.point.height,
        record=bytes.fromhex(best.report.record),
        weights=bytes.fromhex(best.report.weights_hash),
        loss=max(0.0, best.rank[0]),
        precision=curve.precision,
        is_clear=curve.better_merge() is not None,
        step=best.point.step,
        tokens=best.tokens,
    )


def _as_best(offer: OfferedMerge) -> BestMerge:
    report = MergeReport(
        record=offer.record.hex(),
        height=offer.height,
        contributors=[],
        weights_hash=offer.weights.hex(),
        contributed=False,
        loss_before=None,
        loss_merged=None,
        duration_s=0.0,
    )
    point = CurvePoint(step=offer.step, height=offer.height, loss=offer.loss)
    return BestMerge(point, report, offer.tokens, reported_loss=offer.loss)
