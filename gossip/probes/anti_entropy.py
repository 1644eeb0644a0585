"""Anti-entropy for probe logs: two peers compare version vectors, and each pulls what it lacks.

This repairs whatever ``gossip.probes.broadcast`` failed to deliver. It runs after a new connection, and
whenever a peer turns out to hold something that this node does not.

A sync first asks for the peer's version vector, and the reply is empty if both are equal. It then requests each log
that the peer holds more of, or a different history of. Both sides pull for themselves, so nothing is sent unrequested.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

import structlog
import trio

from gossamer.common.errors import CallRefused, CallTimeout, MalformedMessage, TransportError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.probes.log import LogHead, parse_rows
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import LOG_SYNC_PROTOCOL, Batches, Heads, WantBatches, WantHeads
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId

UNSERVED_MAX = 64
"""A sync ends after this many logs that the peer advertises but does not serve."""
REPLY_RESERVE_BYTES = 64 << 10
"""Space reserved in a Batches frame for everything other than the batches."""

T = TypeVar("T")

log = structlog.get_logger()


class LogSync:
    """Pulls missing batches from peers, and serves their requests.

    ``take(batches, sender)`` adds received batches to the logs and returns whether any was new.
    """

    def __init__(
        self, swarm: Swarm, logs: ProbeLogs, *, take: Callable[[Sequence[bytes], PeerId], bool]
    ) -> None:
        self._swarm = swarm
        self._peers = swarm.peer_set
        self._transport = swarm.transport
        self._logs = logs
        self._reputation = swarm.reputation
        self._limits = swarm.limits
        self._take = take
        self._syncing: dict[PeerId, bool] = {}
        """Peers with a sync in progress, and whether another sync must follow it."""
        self.synced = trio.Event()
        self._peer_heads: list[LogHead] = []
        """The version vector of the peer that was asked last."""
        self.syncs = 0
        """Syncs that this node started and completed."""
        self.syncs_failed = 0

    @property
    def behind(self) -> bool:
        """True if a peer has more of a log held here. It may have pruned those batches in favor of a snapshot."""
        return any(self._logs.head(head.log) and self._logs.lacks(head) for head in self._peer_heads)

    def serve(self) -> None:
        self._swarm.serve(LOG_SYNC_PROTOCOL, WantHeads | WantBatches, self._answer)

    async def _answer(self, peer: PeerId, request: WantHeads | WantBatches) -> GossipMessage:
        if self._reputation.is_banned(peer):
            raise CallRefused("banned", "not now")
        if peer not in self._peers.peers():
            raise CallRefused("not-greeted", "whose run that is, the greeting says")
        match request:
            case WantHeads(digest=digest):
                return Heads(rows=b"" if digest == self._logs.digest() else self._logs.rows())
            case WantBatches(log=name, names=names):
                capacity_bytes = self._limits.frame_bytes_max - REPLY_RESERVE_BYTES
                return Batches(batches=self._logs.after(name, names, capacity_bytes))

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
            self.syncs_failed += 1
            if isinstance(error, MalformedMessage):
                self._reputation.penalize(peer, "malformed", error.what)
            elif isinstance(error, CallTimeout):
                self._reputation.penalize(peer, "stall", error.what)
            log.debug("logs not compared", peer=peer, error=str(error))
        finally:
            del self._syncing[peer]
        return received

    async def _sync_once(self, peer: PeerId) -> bool:
        heads = await self._call(peer, WantHeads(digest=self._logs.digest()), Heads)
        received, unserved = False, 0
        self._peer_heads = parse_rows(heads.rows)
        for head in self._peer_heads:
            if self._reputation.is_banned(peer) or unserved > UNSERVED_MAX:
                break
            news = await self._catch_up(peer, head)
            received |= bool(news)
            unserved += news is None
        if unserved:
            self._reputation.penalize(peer, "not-served", "batches that it advertises")
        self.syncs += 1
        self.synced.set()
        return received

    async def _catch_up(self, peer: PeerId, head: LogHead) -> bool | None:
        """Pull one log until it is complete or replies add nothing. Return whether it grew, or None if nothing came."""
        received = False
        while self._logs.lacks(head):
            names = self._logs.skeleton(head.log)
            reply = await self._call(peer, WantBatches(log=head.log, names=names), Batches)
            if not reply.batches and not received:
                return None
            if not self._take(reply.batches, peer):
                return received
            received = True
        return received

    async def _call(self, peer: PeerId, request: GossipMessage, reply_type: type[T]) -> T:
        return await call(
            self._transport,
            peer,
            LOG_SYNC_PROTOCOL,
            request,
            reply_type,
            timeout_s=self._limits.call_timeout_s,
            bytes_max=self._limits.frame_bytes_max,
        )
