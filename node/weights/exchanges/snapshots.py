"""Both ends of SNAPSHOT_PROTOCOL: serving snapshots of the live weights, and pulling them from peers.

The cost of serving is bounded. Requests within a tenth of a second share one snapshot, and taking snapshots uses at
most a tenth of the time. Each peer has at most one snapshot per fragment retained for it, and the total is limited.

Snapshots are taken on request, not on a schedule, because their age is lost progress. Mixing pulls a node halfway back
to where the peer was when the snapshot was taken, so snapshots half an interval old undo a quarter of it.
"""

from collections import deque
from dataclasses import dataclass, field

import structlog
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher, FetchFailed
from gossamer.gossip.blobs.store import BlobStore, StoreFull
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import BlobRef
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.exchanges.messages import SNAPSHOT_PROTOCOL, Snapshot, WantSnapshot
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.codec import Codec
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.mixing import MeasuredValues, RejectedValues, decode_or_reject
from gossamer.training.spec.sections import Wire

SHARED_S = 0.1
"""How long a snapshot is reused for further requests."""
TIME_SHARE_MAX = 0.1
"""The share of time that taking snapshots may use. Slow snapshots are reused for longer."""


@dataclass(slots=True)
class _PinnedSnapshot:
    """A stored snapshot, pinned under ``owner`` for the peers that last received it."""

    blob: BlobRef
    owner: str
    shared_until_s: float
    peers: set[PeerId] = field(default_factory=set)


class SnapshotServer:
    def __init__(
        self, swarm: Swarm, trainer: TrainerHandle, *, store: BlobStore, peers_max: int, wire: Wire
    ) -> None:
        self._swarm = swarm
        self._trainer = trainer
        self._store = store
        self._reputation = swarm.reputation
        self._codec = WEIGHT_CODECS[wire]
        # On average as many peers pull from us as we pull from; twice as many at a time are rare.
        self.retained_max = 2 + 2 * peers_max
        self._pinned: dict[int, deque[_PinnedSnapshot]] = {}
        """By fragment, the newest last."""
        self._answering = trio.Lock()
        self.taken = 0

    @property
    def retained(self) -> int:
        return sum(map(len, self._pinned.values()))

    def serve(self) -> None:
        self._swarm.serve(SNAPSHOT_PROTOCOL, WantSnapshot, self._answer)

    async def _answer(self, peer: PeerId, want: WantSnapshot) -> Snapshot:
        if self._reputation.is_blocked(peer):
            raise CallRefused("banned", "this node does not serve you for now")
        if want.fragment >= self._trainer.layout.fragments:
            raise CallRefused("no-fragment", f"this run has {self._trainer.layout.fragments} fragments")
        if self._trainer.is_released:
            raise CallRefused("busy", "this member is paused")
        async with self._answering:
            pinned = self._pinned.setdefault(want.fragment, deque())
            if not pinned or trio.current_time() >= pinned[-1].shared_until_s:
                pinned.append(await self._take(want.fragment))
            for snapshot in pinned:
                snapshot.peers.discard(peer)
            pinned[-1].peers.add(peer)
            unused = [snapshot for snapshot in pinned if not snapshot.peers]
            for snapshot in unused or list(pinned)[: -self.retained_max]:
                pinned.remove(snapshot)
                await self._store.release(snapshot.owner)
            return Snapshot(blob=pinned[-1].blob)

    async def _take(self, fragment: int) -> _PinnedSnapshot:
        began_s = trio.current_time()
        # On the training worker, the requester would have to wait for the inner step. Here, each element is
        # read from either before or after a concurrent optimizer step.
        try:
            data = await self._trainer.in_background(lambda: self._codec.encode(self._trainer.read(fragment)))
        except WeightsUnavailable as error:
            raise CallRefused("busy", error.what) from error
        self.taken += 1
        owner = f"snapshot/{self.taken}"
        try:
            blob = await self._store.put(data, owner=owner, volatile=True)
        except StoreFull as error:
            raise CallRefused("full", error.what) from error
        took_s = trio.current_time() - began_s
        return _PinnedSnapshot(blob, owner, began_s + max(SHARED_S, took_s / TIME_SHARE_MAX))


log = structlog.get_logger()

FETCH_TIMEOUT_S = 30.0
BYTES_PER_S_MIN = 1 << 20
"""The download rate that the timeout of a large snapshot allows for."""


class SnapshotPuller:
    def __init__(
        self,
        swarm: Swarm,
        trainer: TrainerHandle,
        *,
        fetcher: BlobFetcher,
        codec: Codec,
        limiter: RateLimiter | None,
    ) -> None:
        self._swarm = swarm
        self._trainer = trainer
        self._fetcher = fetcher
        self._codec = codec
        self._limiter = limiter

    async def pull(
        self, peer: PeerId, fragment: int, own: MeasuredValues, *, warming_up: bool
    ) -> MeasuredValues | None:
        """Return a fresh fragment from ``peer``, or None if it is unavailable or fails validation against ``own``.

        Set ``warming_up`` if this node has trained too little for ``own`` to be a reliable reference.
        """
        count = own.values.numel()
        try:
            data = await self._fetch(peer, fragment, self._codec.size_bytes(count))
        except (TransportError, FetchFailed) as error:
            log.info("pull failed", peer=peer, reason=error.what)
            return None
        except MalformedMessage as error:
            self._swarm.report(peer, "malformed", error.what)
            return None
        if data is None:
            return None

        def check() -> MeasuredValues | RejectedValues:
            values = decode_or_reject(self._codec, data, count)
            return values if isinstance(values, RejectedValues) else own.check(values, warming_up=warming_up)

        checked = await self._trainer.in_background(check)
        if isinstance(checked, RejectedValues):
            self._swarm.report(peer, checked.code, checked.text)
            return None
        return checked

    async def _fetch(self, peer: PeerId, fragment: int, size: int) -> bytes | None:
        """Fetch a fresh snapshot of ``size`` bytes. Return None if ``peer`` offers one of another size."""
        await self._swarm.reach(peer)
        snapshot = await self._swarm.call(peer, SNAPSHOT_PROTOCOL, WantSnapshot(fragment=fragment), Snapshot)
        if snapshot.blob.size != size:
            self._swarm.report(peer, "shape", f"a snapshot of {snapshot.blob.size} bytes, expected {size}")
            return None
        timeout_s = FETCH_TIMEOUT_S + size / BYTES_PER_S_MIN
        return await self._fetcher.fetch(snapshot.blob, [peer], timeout_s=timeout_s, limiter=self._limiter)
