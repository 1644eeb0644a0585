"""The table of a transport's established connections.

A peer may temporarily have two connections: a circuit and a direct one, or one dialled by each side. If a
relay limits a circuit, the dialler opens a replacement before the limit is reached, and the old circuit
closes once it is idle.
"""

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.p2p.eviction import choose_eviction, range_of_host
from gossamer.p2p.libp2p.circuit_limits import CircuitBudget
from gossamer.p2p.libp2p.mux.yamux import YamuxSession
from gossamer.p2p.libp2p.security.bulk_cipher import has_aes_instructions
from gossamer.p2p.libp2p.security.noise_stream import NoiseStream
from gossamer.p2p.libp2p.tcp.port_reuse import Endpoint
from gossamer.p2p.peer_events import PeerEvents
from gossamer.p2p.streams.protocols import ProtocolRouter
from gossamer.p2p.transport import PeerId

CONNECTIONS_PER_PEER_MAX = 2
"""Two, because two peers may dial each other at the same moment, and a restarted peer replaces a stale one."""
CIRCUITS_PER_PEER_MAX = 8
"""Applies to limited circuits: a call may be pending on one while transfers exhaust others."""
RETIRE_POLL_S = 1.0
RENEW_DELAY_S = 0.05
"""Minimum age of a circuit before it is replaced, because a relay may set arbitrarily low limits."""


@dataclass(eq=False, slots=True)
class Connection:
    peer: PeerId
    session: YamuxSession
    dialled: str | None  # The address that we dialled, or None for an inbound connection or a detour.
    seen_at: tuple[str, int] | None  # The remote IP address and port, or None for a circuit.
    relay: PeerId | None
    budget: CircuitBudget | None
    local_endpoint: Endpoint | None = None
    """The local endpoint of a direct outbound connection."""
    observed: str | None = None
    """Our address as the other end sees it, once identify has reported it."""
    replaced: bool = False
    """True once we have opened a replacement for this circuit."""
    gone: trio.Event = field(default_factory=trio.Event)

    @property
    def host(self) -> str | None:
        return self.seen_at[0] if self.seen_at is not None else None

    @property
    def limited(self) -> bool:
        return self.budget is not None and self.budget.request_size is not None


class ConnectionTable:
    def __init__(
        self, protocols: ProtocolRouter, limits: Limits, redial: Callable[[PeerId, str], Awaitable[None]]
    ) -> None:
        """``redial(peer, address)`` opens another connection. It raises OSError, ValueError or GossamerError."""
        self.events = PeerEvents(limits.peer_events_max)
        self.on_direct: Callable[[PeerId], None] = lambda peer: None
        self._protocols = protocols
        self._limits = limits
        self._redial = redial
        self._by_peer: dict[PeerId, list[Connection]] = {}
        self._changed = trio.lowlevel.ParkingLot()

    def __len__(self) -> int:
        return len(self._by_peer)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._by_peer

    @property
    def streams_open(self) -> int:
        return sum(conn.session.streams_open for conns in self._by_peer.values() for conn in conns)

    def best(self, peer: PeerId) -> Connection | None:
        """Return the connection for new streams: the newest direct one, else the newest with the highest limits."""
        conns = reversed(self._by_peer.get(peer, []))
        return max(conns, key=lambda conn: (conn.relay is None, not conn.limited), default=None)

    def circuits(self, peer: PeerId) -> list[Connection]:
        return [conn for conn in self._by_peer.get(peer, ()) if conn.relay is not None]

    def idle_peers(self) -> list[PeerId]:
        return sorted(
            peer
            for peer, conns in self._by_peer.items()
            if not any(conn.session.streams_open for conn in conns)
        )

    def dialled(self, peer: PeerId) -> str | None:
        conns = self._by_peer.get(peer, [])
        return next((conn.dialled for conn in conns if conn.dialled is not None), None)

    def host_of(self, peer: PeerId) -> str | None:
        seen = self.seen_at(peer)
        return seen[0] if seen is not None else None

    def seen_at(self, peer: PeerId) -> tuple[str, int] | None:
        """Return the remote IP address and port of a connected peer, or None if it is relayed."""
        conns = self._by_peer.get(peer, [])
        return next((conn.seen_at for conn in conns if conn.seen_at is not None), None)

    def relay_of(self, peer: PeerId) -> PeerId | None:
        return None if (conn := self.best(peer)) is None else conn.relay

    def is_limited(self, peer: PeerId) -> bool:
        """Return whether ``peer`` is connected and new streams to it would use a limited circuit."""
        return (conn := self.best(peer)) is not None and conn.limited

    def local_endpoint(self, peer: PeerId) -> Endpoint | None:
        conns = self._by_peer.get(peer, [])
        return next((conn.local_endpoint for conn in conns if conn.local_endpoint is not None), None)

    def has_inbound_circuit(self, peer: PeerId) -> bool:
        conns = self._by_peer.get(peer, [])
        return any(conn.relay is not None and conn.dialled is None for conn in conns)

    async def close(self, reason: str, peer: PeerId | None = None) -> None:
        """Gracefully close the connections to ``peer``, or all connections if it is None."""
        conns = [conn for other, conns in self._by_peer.items() if peer in (None, other) for conn in conns]
        async with trio.open_nursery() as nursery:
            for conn in conns:
                nursery.start_soon(conn.session.aclose, reason)
        for conn in conns:
            await conn.gone.wait()

    def claim_inbound_slot(self, peer: PeerId, host: str | None, relay: PeerId | None) -> bool:
        """Return whether an inbound ``peer`` can be admitted, evicting another peer if necessary."""
        alive = {other: conns for other in self._by_peer if (conns := self._open_connections(other))}
        inbound = [
            (other, _range_of(conns[-1].host, conns[-1].relay))
            for other, conns in alive.items()
            if self.dialled(other) is None
        ]
        full = len(alive) >= self._limits.peers_max or len(inbound) >= self._limits.peers_inbound_max
        if peer in alive or not full:
            return True
        if (evicted := choose_eviction(inbound, _range_of(host, relay))) is None:
            return False
        for conn in alive[evicted]:
            conn.session.end("evicted for a peer from another IP range")
        return True

    def _open_connections(self, peer: PeerId) -> list[Connection]:
        """Return the connections to ``peer``, without ended ones that are not removed yet (as in a burst of dials)."""
        return [conn for conn in self._by_peer.get(peer, ()) if not conn.session.reason]

    def register(
        self,
        peer: PeerId,
        secure: NoiseStream,
        *,
        initiator: bool,
        dialled: str | None,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
        budget: CircuitBudget | None,
    ) -> Connection:
        """Add a new connection to the table. The caller must ``run`` it."""
        session = YamuxSession(
            secure,
            initiator=initiator,
            limits=self._limits,
            admit=partial(self._protocols.admit, peer),
            arrived=secure.arrived,
            bulk=relay is None and has_aes_instructions(),
        )
        conn = Connection(peer, session, dialled, seen_at, relay, budget)
        alive = self._open_connections(peer)
        if len(alive) >= (CIRCUITS_PER_PEER_MAX if conn.limited else CONNECTIONS_PER_PEER_MAX):
            # Close the oldest connection, preferring relayed, limited and then idle ones.
            victim = min(
                alive, key=lambda old: (old.relay is None, not old.limited, old.session.streams_open > 0)
            )
            victim.session.end("replaced by a newer connection")
        self._by_peer.setdefault(peer, []).append(conn)
        self._changed.unpark_all()
        self.events.up(peer, outbound=dialled is not None)
        if relay is None:
            self.on_direct(peer)
        return conn

    async def run(self, conn: Connection) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._accept_streams, conn)
                if conn.relay is not None:
                    nursery.start_soon(self._retire, conn)
                await conn.session.run()
        finally:
            conns = self._by_peer[conn.peer]
            conns.remove(conn)
            if conn.budget is not None:
                conn.budget.end()
            self._changed.unpark_all()
            if not conns:
                del self._by_peer[conn.peer]
                self.events.down(conn.peer, conn.session.reason, broken=conn.session.broken)
            conn.gone.set()

    async def _retire(self, circuit: Connection) -> None:
        """Close a circuit once it is idle and has been replaced by a direct connection or a newer circuit."""
        session = circuit.session
        while session.streams_open or not (circuit.replaced or self.relay_of(circuit.peer) is None):
            with trio.move_on_after(RETIRE_POLL_S):
                return await session.closed.wait()
        await session.aclose("replaced by a better connection")

    async def renew(self, circuit: Connection) -> None:
        """Replace an outbound circuit before it reaches the relay's limit, if it is still in use by then."""
        if circuit.budget is None or circuit.dialled is None:
            return
        await trio.sleep(RENEW_DELAY_S)
        await circuit.budget.wait_nearly_exhausted()
        if self.best(circuit.peer) is circuit and circuit.budget.worth_renewing:
            # If redialling fails, keep using this circuit until the relay closes it.
            with contextlib.suppress(OSError, ValueError, GossamerError):
                with trio.move_on_after(self._limits.dial_timeout_s):
                    await self._redial(circuit.peer, circuit.dialled)
                    # Give streams that the peer has just opened on the old circuit time to arrive.
                    await trio.sleep(RETIRE_POLL_S)
                    circuit.replaced = True

    def relays(self) -> frozenset[PeerId]:
        conns = (conn for conns in self._by_peer.values() for conn in conns)
        return frozenset(conn.relay for conn in conns if conn.relay is not None)

    async def request_size(self, peer: PeerId) -> int | None:
        """See ``Transport.request_size``. Waits up to the dial timeout for a circuit to be replaced."""
        if (conn := self.best(peer)) is None or conn.budget is None:
            return None
        with trio.move_on_after(self._limits.dial_timeout_s):
            while (conn := self.best(peer)) and conn.budget and conn.budget.nearly_exhausted:
                await self._changed.park()
        return conn.budget.request_size if conn and conn.budget else None

    async def _accept_streams(self, conn: Connection) -> None:
        with contextlib.suppress(trio.EndOfChannel):
            while True:
                self._protocols.answer(conn.peer, await conn.session.accept_stream())


def _range_of(host: str | None, relay: PeerId | None) -> str:
    """Return the range that a peer counts towards for eviction. All peers behind one relay share a range."""
    return str(relay) if host is None else range_of_host(host)
