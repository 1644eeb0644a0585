"""Anti-entropy for probe logs: two peers compare version vectors, and each pulls what it lacks.

This repairs whatever ``gossip.probes.broadcast`` failed to deliver. It runs after a new connection, and
whenever a peer turns out to hold something that this node does not. Nothing is sent unrequested.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from weakref import WeakValueDictionary

import structlog
import trio

from gossamer.common.errors import CallRefused, CallTimeout, MalformedMessage, TransportError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.probes.batches import ProbeBatch
from gossamer.gossip.probes.log import LogHead, parse_rows
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import (
    LOG_SYNC_PROTOCOL,
    PACKED_BATCH_BYTES_MAX,
    Batches,
    Heads,
    WantBatches,
    WantHeads,
)
from gossamer.p2p.transport import PeerId

UNSERVED_MAX = 64
"""A sync ends after this many logs that the peer advertises but does not serve."""
REPLY_RESERVE_BYTES = 64 << 10
"""Space reserved in a Batches frame for everything other than the batches."""
SLOW_REPLY_BYTES, SLOW_TIMEOUT_S = 2 * PACKED_BATCH_BYTES_MAX, 60.0
"""On slow links, a reply is just large enough for the proof of a fork. That takes four seconds at 20 kbit/s."""

log = structlog.get_logger()


class LogSync:
    """Pulls and serves batches. ``take(batches, sender)`` stores received ones and returns whether any was new."""

    def __init__(
        self,
        swarm: Swarm,
        logs: ProbeLogs,
        *,
        take: Callable[[Sequence[bytes], PeerId], bool],
        is_slow: bool = False,
    ) -> None:
        """``is_slow`` says that the links may carry only a few kilobytes per second. All members must agree on it."""
        self._timeout_s = SLOW_TIMEOUT_S if is_slow else swarm.limits.call_timeout_s
        self._reply_bytes = (
            SLOW_REPLY_BYTES if is_slow else swarm.limits.frame_bytes_max - REPLY_RESERVE_BYTES
        )
        self._swarm = swarm
        self._logs = logs
        self._reputation = swarm.reputation
        self._take = take
        self._syncing: dict[PeerId, bool] = {}
        """Peers with a sync in progress, and whether another sync must follow it."""
        self._pulling: WeakValueDictionary[bytes, trio.Lock] = WeakValueDictionary()
        """One lock per log, so that its batches are not fetched from several peers at once."""
        self.synced = trio.Event()
        self._peer_heads: list[LogHead] = []
        """The version vector of the peer that was asked last."""

    @property
    def behind(self) -> bool:
        """True if a peer has more of a log held here. It may have pruned those batches in favor of a snapshot."""
        return any(self._logs.head(head.log) and self._logs.lacks(head) for head in self._peer_heads)

    def serve(self) -> None:
        limits = replace(self._swarm.limits, call_timeout_s=self._timeout_s)
        self._swarm.serve(LOG_SYNC_PROTOCOL, WantHeads | WantBatches, self._answer, limits=limits)

    async def _answer(self, peer: PeerId, request: WantHeads | WantBatches) -> GossipMessage:
        if self._reputation.is_banned(peer):
            raise CallRefused("banned", "not now")
        if peer not in self._swarm.peer_set.peers():
            raise CallRefused("not-greeted", "the handshake has not completed")
        match request:
            case WantHeads(digest=digest):
                return Heads(rows=b"" if digest == self._logs.digest() else self._logs.rows())
            case WantBatches(log=name, names=names):
                return Batches(batches=self._logs.after(name, names, self._reply_bytes))

    async def sync_with(self, peer: PeerId) -> bool:
        """Sync with ``peer`` and return whether anything new arrived. If a sync is running, queue another."""
        if peer in self._syncing:
            self._syncing[peer] = True
            return False
        self._syncing[peer] = True
        received = False
        try:
            while self._syncing[peer]:
                self._syncing[peer] = False
                received |= await self._sync_once(peer)
        except (MalformedMessage, TransportError) as error:
            if isinstance(error, MalformedMessage):
                self._reputation.penalize(peer, "malformed", error.what)
            elif isinstance(error, CallTimeout):
                self._reputation.penalize(peer, "stall", error.what)
            log.debug("logs not compared", peer=peer, error=str(error))
        finally:
            del self._syncing[peer]
        return received

    async def _sync_once(self, peer: PeerId) -> bool:
        request = WantHeads(digest=self._logs.digest())
        heads = await self._swarm.call(peer, LOG_SYNC_PROTOCOL, request, Heads, timeout_s=self._timeout_s)
        received, unserved = False, 0
        self._peer_heads = parse_rows(heads.rows)
        for head in self._peer_heads:
            if self._reputation.is_banned(peer) or unserved > UNSERVED_MAX:
                break
            grew = await self._catch_up(peer, head)
            received |= bool(grew)
            unserved += grew is None
        if unserved:
            self._reputation.penalize(peer, "not-served", "batches that it advertises")
        self.synced.set()
        return received

    async def _catch_up(self, peer: PeerId, head: LogHead) -> bool | None:
        """Pull one log until it is complete or replies add nothing. Return whether it grew, or None if nothing came."""
        received = False
        common: ProbeBatch | None = None
        while self._logs.lacks(head):
            async with self._pulling.setdefault(head.log, trio.Lock()):
                if not self._logs.lacks(head):
                    break
                names = [*self._logs.skeleton(head.log), *([common.name] if common else [])]
                request = WantBatches(log=head.log, names=names)
                reply = await self._swarm.call(
                    peer, LOG_SYNC_PROTOCOL, request, Batches, timeout_s=self._timeout_s
                )
                is_new = self._take(reply.batches, peer)
            if not reply.batches:
                return received or None
            if is_new:
                received = True
                continue
            # A short reply may end before the point where two histories diverge, so continue after its last batch.
            last = self._logs.held(reply.batches[-1])
            if last is None or (common is not None and last.number <= common.number):
                break
            common = last
        return received
