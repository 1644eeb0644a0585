"""The connections of a transport: who is connected, by which ways, and who gives way in a crowd.

Owns them from the end of their handshakes to their own. Two peers may be connected twice for a while: by a circuit and
directly, or because both have dialled. Where a relay limits a circuit, whoever has dialled makes another one before the
relay cuts it, and the first ends when nothing is under way on it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.p2p.eviction import gives_way, range_of_host
from gossamer.p2p.libp2p.circuit_limits import Allowance
from gossamer.p2p.libp2p.mux.yamux import Session
from gossamer.p2p.libp2p.security.bulk_cipher import has_aes_instructions
from gossamer.p2p.libp2p.security.noise_stream import NoiseStream
from gossamer.p2p.libp2p.tcp.port_reuse import End
from gossamer.p2p.peer_events import PeerEvents
from gossamer.p2p.streams.protocols import Protocols
from gossamer.p2p.transport import PeerId

CONNECTIONS_PER_PEER_MAX = 2
"""Two, because two peers may dial each other at the same moment, and a restarted peer replaces a stale one."""
CIRCUITS_PER_PEER_MAX = 8
"""Of those that relays cut after little: a call may wait on one while transfers use up others."""
RETIRE_LOOK_S = 1.0
RENEWED_AFTER_S = 0.05
"""A circuit lives for so long at least before another one is made: relays may allow as little as they like."""


@dataclass(eq=False, slots=True)
class Connection:
    """One connection to a peer; there may be a direct one and a circuit."""

    peer: PeerId
    session: Session
    dialled: str | None
    """At which address, if by us."""
    seen_at: tuple[str, int] | None
    """IP address and port of the other end, as its packets name them; None for a circuit."""
    relay: PeerId | None
    """Through whom, if not directly."""
    allowance: Allowance | None
    """What that relay lets it carry."""
    own_end: End | None = None
    """Where our packets leave this machine, on a direct connection that we have dialled."""
    observed: str | None = None
    """Our address as the other end sees it, once identify has reported it."""
    replaced: bool = False
    """Whether we have made another circuit in its place."""
    gone: trio.Event = field(default_factory=trio.Event)

    @property
    def host(self) -> str | None:
        """The IP address of the other end; None for a circuit."""
        return self.seen_at[0] if self.seen_at is not None else None

    @property
    def limited(self) -> bool:
        """Whether this is a circuit that its relay cuts after little data or time."""
        return self.allowance is not None and self.allowance.portion is not None


class Connections:
    """Those of one transport, by peer."""

    def __init__(
        self, protocols: Protocols, limits: Limits, redial: Callable[[PeerId, str], Awaitable[None]]
    ) -> None:
        """``redial`` makes one more connection to a peer at an address, and raises as an attempt of a race does."""
        self.events = PeerEvents(limits.peer_events_max)
        self.on_direct: Callable[[PeerId], None] = lambda peer: None
        """Called for each new direct connection."""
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
        """On all of them."""
        return sum(link.session.streams_open for links in self._by_peer.values() for link in links)

    def best(self, peer: PeerId) -> Connection | None:
        """The one to open a stream on: the latest direct one, or else the latest."""
        links = self._by_peer.get(peer, [])
        return next((link for link in reversed(links) if link.relay is None), links[-1] if links else None)

    def idle_peers(self) -> list[PeerId]:
        """The connected peers with whom no stream is open, sorted."""
        return sorted(
            peer
            for peer, links in self._by_peer.items()
            if not any(link.session.streams_open for link in links)
        )

    def dialled(self, peer: PeerId) -> str | None:
        """The address at which we have dialled a connected peer; None where it has dialled us."""
        links = self._by_peer.get(peer, [])
        return next((link.dialled for link in links if link.dialled is not None), None)

    def host_of(self, peer: PeerId) -> str | None:
        """The IP address that a connected peer's packets come from; None where a relay stands between."""
        seen = self.seen_at(peer)
        return seen[0] if seen is not None else None

    def seen_at(self, peer: PeerId) -> tuple[str, int] | None:
        """The IP address and port that a connected peer's packets come from; None where a relay stands between."""
        links = self._by_peer.get(peer, [])
        return next((link.seen_at for link in links if link.seen_at is not None), None)

    def relay_of(self, peer: PeerId) -> PeerId | None:
        """Who carries the connection to ``peer``; None for a direct one, and where there is none."""
        links = self._by_peer.get(peer, [])
        return None if any(link.relay is None for link in links) else next((li.relay for li in links), None)

    def is_limited(self, peer: PeerId) -> bool:
        """Whether ``peer`` is connected, and new streams to it would use a limited circuit."""
        return (link := self.best(peer)) is not None and link.limited

    def own_end(self, peer: PeerId) -> End | None:
        """Where our packets to ``peer``, whom we have dialled directly, leave this machine."""
        links = self._by_peer.get(peer, [])
        return next((link.own_end for link in links if link.own_end is not None), None)

    def called_through_relay(self, peer: PeerId) -> bool:
        """Whether ``peer`` has made a connection with us through a relay."""
        links = self._by_peer.get(peer, [])
        return any(link.relay is not None and link.dialled is None for link in links)

    async def close(self, reason: str, peer: PeerId | None = None) -> None:
        """Say goodbye to ``peer``, or to everybody."""
        links = [link for of, links in self._by_peer.items() if peer in (None, of) for link in links]
        async with trio.open_nursery() as nursery:
            for link in links:
                nursery.start_soon(link.session.aclose, reason)
        for link in links:
            await link.gone.wait()

    def make_room_for(self, peer: PeerId, host: str | None, relay: PeerId | None) -> bool:
        """Whether ``peer``, who has dialled from there, may stay, if need be in place of somebody else."""
        living = {each: links for each in self._by_peer if (links := self._living(each))}
        inbound = [
            (each, _range_of(links[-1].host, links[-1].relay))
            for each, links in living.items()
            if self.dialled(each) is None
        ]
        full = len(living) >= self._limits.peers_max or len(inbound) >= self._limits.peers_inbound_max
        if peer in living or not full:
            return True
        if (displaced := gives_way(inbound, _range_of(host, relay))) is None:
            return False
        for link in living[displaced]:
            link.session.end("its place went to a peer from elsewhere")
        return True

    def _living(self, peer: PeerId) -> list[Connection]:
        """The connections with ``peer``, without those that were ended and are about to go: many may come at once."""
        return [link for link in self._by_peer.get(peer, ()) if not link.session.reason]

    def register(
        self,
        peer: PeerId,
        carrier: NoiseStream,
        *,
        initiator: bool,
        dialled: str | None,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
        allowance: Allowance | None,
    ) -> Connection:
        """A connection that was just made, to be ``run``."""
        session = Session(
            carrier,
            initiator=initiator,
            limits=self._limits,
            admit=partial(self._protocols.admit, peer),
            arrived=carrier.arrived,
            bulk=relay is None and has_aes_instructions(),
        )
        link = Connection(peer, session, dialled, seen_at, relay, allowance)
        living = self._living(peer)
        if len(living) >= (CIRCUITS_PER_PEER_MAX if link.limited else CONNECTIONS_PER_PEER_MAX):
            # The oldest of those that are missed least.
            spare = min(living, key=lambda each: (each.relay is None, each.session.streams_open > 0))
            spare.session.end("replaced by a newer connection")
        self._by_peer.setdefault(peer, []).append(link)
        self._changed.unpark_all()
        self.events.up(peer, outbound=dialled is not None)
        if relay is None:
            self.on_direct(peer)
        return link

    async def run(self, link: Connection) -> None:
        """Carry its streams until it ends."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._accept_streams, link)
                if link.relay is not None:
                    nursery.start_soon(self._retire, link)
                await link.session.run()
        finally:
            links = self._by_peer[link.peer]
            links.remove(link)
            if link.allowance is not None:
                link.allowance.end()
            self._changed.unpark_all()
            if not links:
                del self._by_peer[link.peer]
                self.events.down(link.peer, link.session.reason, broken=link.session.broken)
            link.gone.set()

    async def _retire(self, circuit: Connection) -> None:
        """End a circuit once there is something better as well and nothing is under way on the circuit."""
        session = circuit.session
        while session.streams_open or not (circuit.replaced or self.relay_of(circuit.peer) is None):
            with trio.move_on_after(RETIRE_LOOK_S):
                return await session.closed.wait()
        await session.aclose("another connection has taken its place")
        return None

    async def renew(self, circuit: Connection) -> None:
        """Make another circuit before the relay cuts this one, which we have made, if it is still in use then."""
        if circuit.allowance is None or circuit.dialled is None:
            return
        await trio.sleep(RENEWED_AFTER_S)
        await circuit.allowance.wait_worn()
        if self.best(circuit.peer) is circuit and circuit.allowance.worth_renewing:
            # Where that fails, this one serves until it is cut.
            with contextlib.suppress(OSError, ValueError, GossamerError):
                with trio.move_on_after(self._limits.dial_timeout_s):
                    await self._redial(circuit.peer, circuit.dialled)
                    # What the other side has begun on this one meanwhile arrives before the next look.
                    await trio.sleep(RETIRE_LOOK_S)
                    circuit.replaced = True

    def relays(self) -> frozenset[PeerId]:
        """Who carries connections of ours."""
        links = (link for links in self._by_peer.values() for link in links)
        return frozenset(link.relay for link in links if link.relay is not None)

    async def portion(self, peer: PeerId) -> int | None:
        """As of Transport: waits while a connection is worn, as long as a dial may take."""
        with trio.move_on_after(self._limits.dial_timeout_s):
            while (link := self.best(peer)) and link.allowance and link.allowance.worn:
                await self._changed.park()
        return link.allowance.portion if link and link.allowance else None

    async def _accept_streams(self, link: Connection) -> None:
        with contextlib.suppress(trio.EndOfChannel):
            while True:
                self._protocols.answer(link.peer, await link.session.accept_stream())


def _range_of(host: str | None, relay: PeerId | None) -> str:
    """Where a peer counts as being in a crowd; all who come through one relay are in one place."""
    return str(relay) if host is None else range_of_host(host)
