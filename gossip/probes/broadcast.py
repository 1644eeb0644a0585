"""Broadcast of probe batches along one spanning tree per log, so that each member receives each batch once.

This is the eager-push part of Plumtree (Leitão, Pereira, Rodrigues, "Epidemic Broadcast Trees", SRDS 2007). A
new batch goes to every neighbor except its sender. A neighbor that already has it answers Prune, so the tree
forms along the fastest paths. It sends Graft to resume that log if it loses its own source.

A lost batch is detected when its successor arrives, or from the version vectors in heartbeats
(``heard_digest``). ``gossip.probes.anti_entropy`` then fetches it.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import structlog
import trio

from gossamer.common.errors import MalformedMessage, ProtocolUnsupported, TransportError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.probes.anti_entropy import LogSync
from gossamer.gossip.probes.batches import InvalidBatch, OfferOutcome
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.gossip.probes.messages import (
    BATCHES_PER_MESSAGE_MAX,
    LOG_NAME_BYTES,
    LOG_PROTOCOL,
    Compare,
    Graft,
    Prune,
    Push,
)
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerDown, PeerId, PeerUp

QUEUE_MAX = 256
"""Limit on the messages queued for one neighbor. On overflow, the queue is replaced by a request to sync."""
STREAM_IDLE_S = 15.0
"""An idle stream is closed after this long, so that a node with many peers can drop the connection."""
DIGESTS_REMEMBERED = 256
"""Number of this node's past version vectors that it recognizes when a peer reports one."""
RETRY_S_MIN, RETRY_S_MAX = 1.0, 60.0
"""Backoff between attempts to open a stream. It grows only if the neighbor does not support the protocol."""
UNKNOWN_MAX = 3
"""Consecutive unknown digests from one member that trigger a sync."""
QUIET_S = 2.0
"""After this long without a new batch none is in flight, so a single unknown digest triggers a sync."""
NEW_OUTCOMES = frozenset((OfferOutcome.ACCEPTED, OfferOutcome.DISPLACED, OfferOutcome.FORK))

log = structlog.get_logger()


@dataclass(slots=True, eq=False)
class _Neighbor:
    queue: deque[bytes | GossipMessage] = field(default_factory=deque)
    """Packed batches and control messages."""
    filled: trio.Event = field(default_factory=trio.Event)
    pruned: set[bytes] = field(default_factory=set)
    """Logs that the neighbor has pruned."""
    duplicates: Counter[bytes] = field(default_factory=Counter)
    """Per log, the duplicates that the neighbor has pushed since this node last grafted that log."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class LogBroadcast:
    """Exchanges batches with the neighbors. Calls ``changed()``, which must not block, when the logs grow."""

    def __init__(
        self, swarm: Swarm, logs: ProbeLogs, *, changed: Callable[[], None], is_slow: bool = False
    ) -> None:
        self._peers = swarm.peer_set
        self._transport = swarm.transport
        self._logs = logs
        self._reputation = swarm.reputation
        self._limits = swarm.limits
        self._rng = swarm.rng
        self._changed = changed
        self._neighbors: dict[PeerId, _Neighbor] = {}
        self._sources: dict[bytes, PeerId] = {}
        """The peer that pushed each log's newest batch. For its own log that is this node, so echoes are pruned."""
        self._digests: dict[bytes, None] = {}
        self._unknown: dict[PeerId, tuple[int, bytes]] = {}
        """Per member, the number of consecutive unknown digests that it reported, and the last one."""
        self._last_new_s = trio.current_time()
        self._awaiting_quiet = False
        self._nursery: trio.Nursery | None = None
        self.sync = LogSync(swarm, logs, take=self._take_pulled, is_slow=is_slow)
        self.duplicates = 0

    async def run(self) -> None:
        self._transport.serve(LOG_PROTOCOL, self._receive_loop)
        self.sync.serve()
        events = self._peers.peer_events()
        async with trio.open_nursery() as self._nursery:
            for peer in sorted(self._peers.peers()):
                self._on_peer_up(peer)
            async for event in events:
                match event:
                    case PeerUp(peer=peer):
                        self._on_peer_up(peer)
                    case PeerDown(peer=peer):
                        self._on_peer_down(peer)

    def _on_peer_up(self, peer: PeerId) -> None:
        assert self._nursery is not None
        if peer not in self._neighbors:
            neighbor = self._neighbors[peer] = _Neighbor()
            self._nursery.start_soon(self._send_loop, peer, neighbor)
            self._nursery.start_soon(self._sync_with, peer)

    def _on_peer_down(self, peer: PeerId) -> None:
        neighbor = self._neighbors.pop(peer, None)
        if neighbor is None:
            return
        neighbor.scope.cancel()
        self._unknown.pop(peer, None)
        self._graft(sorted(self._sources), peer)

    def _graft(self, names: list[bytes], source: PeerId) -> None:
        """Ask the other neighbors to push those logs in ``names`` that came through ``source``."""
        names = [name for name in names if self._sources.get(name) == source]
        for name in names:
            del self._sources[name]
            for neighbor in self._neighbors.values():
                neighbor.duplicates.pop(name, None)
        grafts = [Graft(logs=b"".join(names[at : at + 64])) for at in range(0, len(names), 64)]
        self._enqueue_for_all(grafts, exclude=source)

    def publish(self, packed: bytes) -> None:
        """Add one of this node's batches to the logs and push it. Raises InvalidBatch."""
        _, name = self._logs.offer(packed)
        self._sources[name] = self._transport.local.peer
        self._last_new_s = trio.current_time()
        self._remember_digest()
        self._push(packed, name, None)

    def _take_pushed(self, packed: bytes, sender: PeerId) -> None:
        assert self._nursery is not None
        offered = self._offer(packed, sender)
        if offered is None:
            return
        outcome, name = offered
        match outcome:
            case OfferOutcome.ACCEPTED | OfferOutcome.DISPLACED:
                self._sources[name] = sender
                self._push(packed, name, sender)
            case OfferOutcome.KNOWN:
                self._count_duplicate(name, sender)
                # A log that was pulled has no source yet. The first peer to push it becomes its source.
                if self._sources.setdefault(name, sender) != sender:
                    self._enqueue(sender, Prune(logs=name))
            case OfferOutcome.ORPHAN:
                self._nursery.start_soon(self._sync_with, sender)
            case OfferOutcome.FULL:
                self._reputation.penalize(sender, "table-full", "a log beyond the limit on logs")

    def _count_duplicate(self, name: bytes, sender: PeerId) -> None:
        """Count a duplicate. Up to a queue's worth may cross a Prune in flight, and more than that is a replay."""
        self.duplicates += 1
        if (neighbor := self._neighbors.get(sender)) is not None:
            neighbor.duplicates[name] += 1
            if neighbor.duplicates[name] > QUEUE_MAX:
                self._reputation.penalize(sender, "replay", "too many duplicate batches")

    def _take_pulled(self, batches: Sequence[bytes], sender: PeerId) -> bool:
        offered = [
            self._offer(packed, sender) for packed in batches if not self._reputation.is_banned(sender)
        ]
        self._remember_digest()
        return any(result is not None and result[0] in NEW_OUTCOMES for result in offered)

    def _offer(self, packed: bytes, sender: PeerId) -> tuple[OfferOutcome, bytes] | None:
        try:
            outcome, name = self._logs.offer(packed)
        except InvalidBatch as error:
            self._reputation.penalize(sender, error.fault, "an invalid batch")
            return None
        if outcome in NEW_OUTCOMES:
            self._last_new_s = trio.current_time()
            self._changed()
        if outcome is OfferOutcome.FORK:
            self._broadcast_fork(name)
        elif outcome is OfferOutcome.DISPLACED:
            author, _ = self._logs.proof(name)
            self._reputation.penalize(author, "openings", "too many logs that cannot count yet")
        return outcome, name

    def _broadcast_fork(self, name: bytes) -> None:
        """Send the proof of a fork to all neighbors, which may each hold only one side of it."""
        author, proof = self._logs.proof(name)
        self._reputation.penalize(author, "equivocation", "two batches with the same predecessor")
        self._enqueue_for_all(proof)

    def _push(self, packed: bytes, name: bytes, source: PeerId | None) -> None:
        for peer, neighbor in self._neighbors.items():
            if peer != source and name not in neighbor.pruned and not self._reputation.is_banned(peer):
                self._enqueue(peer, packed)

    def _remember_digest(self) -> None:
        """Remember the current version vector. Called once per message, not once per batch."""
        self._digests[self._logs.digest()] = None
        if len(self._digests) > DIGESTS_REMEMBERED:
            del self._digests[next(iter(self._digests))]

    def heard_digest(self, peer: PeerId, digest: bytes) -> None:
        """Handle the version vector digest in a member's heartbeat, and sync if it stays unknown.

        Vectors differ by the batches in flight, so one unknown digest means nothing while new batches keep arriving.
        """
        if self._nursery is None or digest in self._digests:
            self._unknown.pop(peer, None)
            return
        count, before = self._unknown.get(peer, (0, b""))
        if count + 1 < UNKNOWN_MAX and digest != before:
            self._unknown[peer] = (count + 1, digest)
            if not self._awaiting_quiet:
                self._awaiting_quiet = True
                self._nursery.start_soon(self._sync_when_quiet)
            return
        self._start_sync(peer)

    async def _sync_when_quiet(self) -> None:
        """Sync once no new batch has arrived for a while. The loss of a log's last batch is not detected otherwise."""
        heard_s = trio.current_time()
        while True:
            quiet_s = max(heard_s, self._last_new_s) + QUIET_S
            if trio.current_time() >= quiet_s:
                break
            await trio.sleep_until(quiet_s)
        self._awaiting_quiet = False
        unknown = [peer for peer, (_, digest) in self._unknown.items() if digest not in self._digests]
        if unknown:
            self._start_sync(unknown[-1])

    def _start_sync(self, peer: PeerId) -> None:
        """Sync with ``peer`` if it is a neighbor, and otherwise with a random neighbor."""
        assert self._nursery is not None
        self._unknown.pop(peer, None)
        if self._neighbors:
            target = peer if peer in self._neighbors else self._rng.choice(sorted(self._neighbors))
            self._nursery.start_soon(self._sync_with, target)

    async def _sync_with(self, peer: PeerId) -> None:
        if not self._reputation.is_banned(peer) and await self.sync.sync_with(peer):
            # Pulled batches are not pushed on. Neighbors may have them already, and can pull them if not.
            self._enqueue_for_all([Compare(digest=self._logs.digest())], exclude=peer)

    def _enqueue_for_all(self, items: Sequence[bytes | GossipMessage], exclude: PeerId | None = None) -> None:
        for peer in self._neighbors:
            if peer != exclude:
                for item in items:
                    self._enqueue(peer, item)

    def _enqueue(self, peer: PeerId, item: bytes | GossipMessage) -> None:
        neighbor = self._neighbors.get(peer)
        if neighbor is None:
            return
        if len(neighbor.queue) >= QUEUE_MAX:
            neighbor.queue.clear()
            item = Compare(digest=self._logs.digest())
        neighbor.queue.append(item)
        neighbor.filled.set()

    async def _send_loop(self, peer: PeerId, neighbor: _Neighbor) -> None:
        """Send the queue of ``peer`` until it disconnects, reusing one stream while there is traffic."""
        retry_s = RETRY_S_MIN
        with neighbor.scope:
            while True:
                await neighbor.filled.wait()
                try:
                    stream = await self._transport.open_stream(peer, LOG_PROTOCOL)
                    try:
                        # This stream is never read, so check that the peer accepted it before draining the queue.
                        await stream.wait_agreed()
                        retry_s = RETRY_S_MIN
                        while neighbor.filled.is_set():
                            while neighbor.queue:
                                await send_message(stream, self._next(neighbor))
                            neighbor.filled = trio.Event()
                            with trio.move_on_after(STREAM_IDLE_S):
                                await neighbor.filled.wait()
                    finally:
                        stream.close()
                except (TransportError, trio.BrokenResourceError) as error:
                    # Batches in flight may be lost, and no later batch may reveal that.
                    log.debug("push failed", peer=peer, error=str(error))
                    if not neighbor.queue or not isinstance(neighbor.queue[-1], Compare):
                        self._enqueue(peer, Compare(digest=self._logs.digest()))
                    await trio.sleep(retry_s)
                    if isinstance(error, ProtocolUnsupported):
                        # The peer is either still starting or a rendezvous, which never holds probes.
                        retry_s = min(2 * retry_s, RETRY_S_MAX)

    def _next(self, neighbor: _Neighbor) -> GossipMessage:
        item = neighbor.queue.popleft()
        if not isinstance(item, bytes):
            return item
        batches, capacity_bytes = [item], self._limits.frame_bytes_max // 2
        while neighbor.queue and len(batches) < BATCHES_PER_MESSAGE_MAX:
            following = neighbor.queue[0]
            if not isinstance(following, bytes) or (capacity_bytes := capacity_bytes - len(following)) < 0:
                break
            batches.append(following)
            neighbor.queue.popleft()
        return Push(batches=batches)

    async def _receive_loop(self, peer: PeerId, stream: FlowStream) -> None:
        try:
            while not self._reputation.is_banned(peer) and peer in self._peers.peers():
                message = await receive_message(
                    stream, Push | Prune | Graft | Compare, bytes_max=self._limits.frame_bytes_max
                )
                if message is None:
                    return
                self._handle(peer, message)
        except MalformedMessage as error:
            self._reputation.penalize(peer, "malformed", error.what)
            raise

    def _handle(self, peer: PeerId, message: Push | Prune | Graft | Compare) -> None:
        neighbor = self._neighbors.get(peer)
        match message:
            case Push(batches=batches):
                for packed in batches:
                    if not self._reputation.is_banned(peer):
                        self._take_pushed(packed, peer)
                self._remember_digest()
            case Prune(logs=names) if neighbor is not None:
                neighbor.pruned.update(name for name in _split(names) if self._logs.head(name) is not None)
            case Graft(logs=names) if neighbor is not None:
                neighbor.pruned.difference_update(_split(names))
                # If the source of a log grafts it from this node, both have lost their source.
                self._graft(_split(names), peer)
            case Compare(digest=digest) if self._nursery is not None:
                if digest not in self._digests:
                    self._nursery.start_soon(self._sync_with, peer)


def _split(names: bytes) -> list[bytes]:
    """Split concatenated log names. Raises MalformedMessage if the length does not fit."""
    if len(names) % LOG_NAME_BYTES:
        raise MalformedMessage(f"{len(names)} bytes of log names are not a multiple of {LOG_NAME_BYTES}")
    return [names[at : at + LOG_NAME_BYTES] for at in range(0, len(names), LOG_NAME_BYTES)]
