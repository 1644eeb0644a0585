"""Track transient connections, which are opened for a single request and do not count as neighbours.

Inbound ones come from peers of other runs, and are closed after the handshake timeout. A transient connection
is never promoted: a peer that turns out to be in our run enters the address book and is dialled again when
needed.
"""

import contextlib
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field

import trio

from gossamer.p2p.transport import PeerId, PeerInfo, Transport

INBOUND_TRANSIENT_MAX = 16
"""The part of ``Limits.peers_inbound_max`` for transient connections. Further ones are closed immediately."""
DISCONNECT_TIMEOUT_S = 1.0


@dataclass(slots=True)
class _Outbound:
    """An outbound transient connection, shared by all concurrent requests to its peer."""

    requests: int = 0
    closed: trio.Event = field(default_factory=trio.Event)


class TransientConnections:
    """With an ``inbound_max`` of 0, peers of other runs are not admitted."""

    def __init__(self, transport: Transport, *, inbound_max: int) -> None:
        self._transport = transport
        self._inbound_max = inbound_max
        self._outbound: dict[PeerId, _Outbound] = {}
        self._inbound: set[PeerId] = set()

    def is_transient(self, peer: PeerId) -> bool:
        return peer in self._outbound or peer in self._inbound

    def persistent_peers(self, neighbours: Collection[PeerId]) -> set[PeerId]:
        """Return the connected peers that are not transient. A relay counts only if it is in ``neighbours``."""
        only_relays = self._transport.relays().difference(neighbours)
        return {peer for peer in self._transport.peers() - only_relays if not self.is_transient(peer)}

    def is_outbound(self, peer: PeerId) -> bool:
        return peer in self._outbound

    @contextlib.asynccontextmanager
    async def connect(self, info: PeerInfo) -> AsyncIterator[None]:
        """Stay connected for the duration of the block. A persistent connection stays open. Raises PeerUnreachable."""
        peer = info.peer
        while (closing := self._outbound.get(peer)) is not None and not closing.requests:
            await closing.closed.wait()
        if peer in self._transport.peers() and peer not in self._outbound:
            yield
            return
        connection = self._outbound.setdefault(peer, _Outbound())
        connection.requests += 1
        try:
            await self._transport.connect(info)
            yield
        finally:
            connection.requests -= 1
            if not connection.requests:
                with trio.CancelScope(deadline=trio.current_time() + DISCONNECT_TIMEOUT_S, shield=True):
                    await self._transport.disconnect(peer, "that was all")
                # The peer stays transient until it has disconnected, and new requests wait until then.
                del self._outbound[peer]
                connection.closed.set()

    async def wait_closed(self, peer: PeerId) -> None:
        if (connection := self._outbound.get(peer)) is not None:
            await connection.closed.wait()

    def admit(self, peer: PeerId) -> bool:
        """Admit an inbound peer of another run if there is capacity, and return whether it was admitted."""
        # If the peer disconnected before its reply was read, no later event would remove it.
        if peer not in self._transport.peers() or self._transport.dialled(peer) is not None:
            return False
        if len(self._inbound) >= self._inbound_max:
            return False
        self._inbound.add(peer)
        return True

    def forget(self, peer: PeerId) -> None:
        self._inbound.discard(peer)
