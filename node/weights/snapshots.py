"""Snapshots of live weights: given to a peer that asks, and pulled from others.

Owns both ends of SNAPSHOT_PROTOCOL, the snapshots that are kept for somebody, and the bounds on what asking may cost:
whoever asks within a tenth of a second of another gets the same snapshot, taking them uses at most a tenth of the time,
a peer has one of each fragment kept for it, and a bounded number of each is kept in all. Never mixes, and never changes
weights. What cannot be pulled or used comes to nothing.

A snapshot is taken on request and not on a schedule because its age is lost progress: mixing pulls a node half-way
back to where the other was when its snapshot was taken. Snapshots that are half an interval old undo a quarter of it.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import structlog
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.blobs.fetcher import FetchFailed, ShardFetcher
from gossamer.gossip.blobs.store import ShardStore, StoreFull
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import ShardRef
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.messages import SNAPSHOT_PROTOCOL, Snapshot, WantSnapshot
from gossamer.p2p.transport import PeerId
from gossamer.training.codecs.codec import Codec
from gossamer.training.codecs.registry import WIRES
from gossamer.training.outer.mixing import Measured, Refused, decoded
from gossamer.training.spec.sections import Wire

SHARED_S = 0.1
"""For how long a snapshot is given to others who ask."""
TIME_SHARE_MAX = 0.1
"""Taking snapshots uses at most this share of the time; where it is slow, each is shared for longer."""


@dataclass(slots=True)
class _Kept:
    """A snapshot in the store, pinned under ``owner`` for the peers that were given it last."""

    shard: ShardRef
    owner: str
    shared_until_s: float
    peers: set[PeerId] = field(default_factory=set)


class Snapshots:
    """Answers WantSnapshot for one node."""

    def __init__(
        self, swarm: Swarm, live: LiveWeights, *, store: ShardStore, peers_max: int, wire: Wire
    ) -> None:
        self._swarm = swarm
        self._live = live
        self._trainer = live.trainer
        self._store = store
        self._ledger = swarm.ledger
        self._codec = WIRES[wire]
        # On average as many peers pull from us as we pull from; twice as many at a time are rare.
        self.kept_max = 2 + 2 * peers_max
        self._kept: dict[int, deque[_Kept]] = {}
        """By fragment, the newest last."""
        self._answering = trio.Lock()
        self.taken = 0

    @property
    def kept(self) -> int:
        """How many there are now, of all fragments. Each has at most ``kept_max``."""
        return sum(map(len, self._kept.values()))

    def serve(self) -> None:
        """Start answering; to be called once."""
        self._swarm.serve(SNAPSHOT_PROTOCOL, WantSnapshot, self._answer)

    async def _answer(self, peer: PeerId, want: WantSnapshot) -> Snapshot:
        if self._ledger.shuns(peer):
            raise CallRefused("banned", "this node does not serve you for now")
        if want.fragment >= self._trainer.layout.fragments:
            raise CallRefused("no-fragment", f"this run has {self._trainer.layout.fragments} fragments")
        async with self._answering:
            kept = self._kept.setdefault(want.fragment, deque())
            if not kept or trio.current_time() >= kept[-1].shared_until_s:
                kept.append(await self._take(want.fragment))
            for snapshot in kept:
                snapshot.peers.discard(peer)
            kept[-1].peers.add(peer)
            unused = [snapshot for snapshot in kept if not snapshot.peers]
            for snapshot in unused or list(kept)[: -self.kept_max]:
                kept.remove(snapshot)
                await self._store.release(snapshot.owner)
            return Snapshot(shard=kept[-1].shard)

    async def _take(self, fragment: int) -> _Kept:
        """A snapshot of the live weights as they are now."""
        began_s = trio.current_time()
        # Not in the ``train`` lane: there it would wait for the end of the inner step, and lose the asker as much
        # time. What is read in the middle of an optimizer step is for each element from before or after it.
        data = await self._live.beside(lambda: self._codec.encode(self._trainer.read(fragment)))
        self.taken += 1
        owner = f"snapshot/{self.taken}"
        try:
            shard = await self._store.put(data, owner=owner, volatile=True)
        except StoreFull as error:
            raise CallRefused("full", error.what) from error
        took_s = trio.current_time() - began_s
        return _Kept(shard, owner, began_s + max(SHARED_S, took_s / TIME_SHARE_MAX))


log = structlog.get_logger()

FETCH_TIMEOUT_S = 30.0
BYTES_PER_S_MIN = 1 << 20
"""A large snapshot is given the time that it needs at this rate."""


class SnapshotPuller:
    """Pulls snapshots for one node."""

    def __init__(
        self, swarm: Swarm, live: LiveWeights, *, fetcher: ShardFetcher, codec: Codec, pacer: Pacer | None
    ) -> None:
        self._swarm = swarm
        self._live = live
        self._fetcher = fetcher
        self._codec = codec
        self._pacer = pacer

    async def pull(self, peer: PeerId, fragment: int, own: Measured, *, beginner: bool) -> Measured | None:
        """A fragment of what ``peer`` holds now; None when it cannot be had, or must not be used beside ``own``.

        ``beginner``: our weights are no measure for those of ``peer``.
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

        def check() -> Measured | Refused:
            values = decoded(self._codec, data, count)
            return values if isinstance(values, Refused) else own.check(values, beginner=beginner)

        checked = await self._live.beside(check)
        if isinstance(checked, Refused):
            self._swarm.report(peer, checked.code, checked.text)
            return None
        return checked

    async def _fetch(self, peer: PeerId, fragment: int, size: int) -> bytes | None:
        """A fresh snapshot of ``size`` bytes; None when ``peer`` names one that cannot be of this model."""
        await self._swarm.reach(peer)
        snapshot = await self._swarm.call(peer, SNAPSHOT_PROTOCOL, WantSnapshot(fragment=fragment), Snapshot)
        if snapshot.shard.size != size:
            self._swarm.report(peer, "shape", f"a snapshot of {snapshot.shard.size} bytes, expected {size}")
            return None
        timeout_s = FETCH_TIMEOUT_S + size / BYTES_PER_S_MIN
        return await self._fetcher.fetch(snapshot.shard, [peer], timeout_s=timeout_s, pacer=self._pacer)
