"""Transport over real sockets: TCP, Noise and yamux, as libp2p peers speak them.

Owns the dials, the table of connections and the tasks that answer inbound streams. It never decides whom to dial or
ban, and asks ``connection_gater`` whom to let in. A connection may as well run inside a stream of another one, through
a relay (``circuits``, ``relay``); a direct one is always used in its place. From the library comes what must not be
written twice: the Noise handshake that binds a connection to a peer id (``noise_handshake``). The layers around it are
this package's own (``multistream``, ``noise_stream``, ``yamux``), wire-compatible and bounded: the library's host lets
an exception of any handler end the program, offers plaintext, never frees an inbound connection slot, believes
announced lengths and does not enforce receive windows.

A broken handler, a hostile dialler or a misbehaving connection costs itself and nothing else.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from functools import partial

import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import (
    GossamerError,
    PeerUnreachable,
    SwarmKeyMismatch,
)
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.circuit_limits import CircuitStream, allowance_of
from gossamer.p2p.libp2p.connections import Connection, Connections
from gossamer.p2p.libp2p.inbound import Inbound, other_end
from gossamer.p2p.libp2p.mux.negotiation import select_multiplexer
from gossamer.p2p.libp2p.probe_dials import Looks
from gossamer.p2p.libp2p.protocols.identify import Identify
from gossamer.p2p.libp2p.relay.client import Circuits, split_circuit
from gossamer.p2p.libp2p.relay.hole_punching import HolePuncher
from gossamer.p2p.libp2p.relay.server import Relay, RelayTerms
from gossamer.p2p.libp2p.relay.upgrades import Upgrades
from gossamer.p2p.libp2p.relay_access import RelayAccess, public_limits
from gossamer.p2p.libp2p.relay_listening import listen_through, named_relay
from gossamer.p2p.libp2p.security.foreign_handshake import ForeignHandshake
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.dialled_socket import DialledSocket
from gossamer.p2p.libp2p.tcp.happy_eyeballs import race, unreachable
from gossamer.p2p.libp2p.tcp.listening import dialable_addresses, host_and_port, listen_on, multiaddr_of
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.libp2p.tcp.port_reuse import End, own_end, share_port
from gossamer.p2p.streams import multistream
from gossamer.p2p.streams.protocols import Protocols
from gossamer.p2p.transport import PeerEvent, PeerId, PeerRecord, ProtocolName, StreamHandler, Traffic

INTERFACES_LOOK_S = 10.0
"""How soon another address of this machine is noticed: laptops move, and a daemon may start before the network does."""


@contextlib.asynccontextmanager
async def open_libp2p(
    identity: Identity,
    *,
    listen: Sequence[str],
    announce: Sequence[str] = (),
    limits: Limits = DEFAULT_LIMITS,
    swarm_key: SwarmKey | None = None,
    allowed: Collection[PeerId] = (),
    relay_terms: RelayTerms | None = None,
) -> AsyncIterator[Libp2pTransport]:
    """A transport that listens on ``listen`` (such as ``/ip4/0.0.0.0/tcp/4100``; port 0 picks a free one), or through
    relays (``relay_listening``).

    With nothing to listen on it only dials. ``announce``: addresses to tell others instead of those of our
    interfaces, for a port that a router forwards. With a ``swarm_key`` only peers that have the same are connected,
    and where ``allowed`` names any, only those. With ``relay_terms``, and once ``offer_relay`` says so, connections are
    carried for peers that cannot be dialled. Leaving the block says goodbye to every peer. Raises AddressError or
    PortInUse before anything else is started.
    """
    async with contextlib.AsyncExitStack() as sockets, open_service_nursery() as nursery:
        relays = {address: relay for address in listen if (relay := named_relay(address)) is not None}
        listeners = [
            await sockets.enter_async_context(await listen_on(each)) for each in listen if each not in relays
        ]
        addresses = tuple(announce) or dialable_addresses(listeners)
        listening = tuple(multiaddr_of(*listener.socket.getsockname()[:2]) for listener in listeners)
        handshake, gater = NoiseHandshake(identity, swarm_key), ConnectionGater(allowed)
        local = PeerRecord(identity.peer, addresses)
        transport = Libp2pTransport(local, listening, handshake, gater, limits, nursery, relay_terms)
        public = public_transport(identity, limits, nursery, transport.meter)
        transport.reach_public_relays_by(public, private=swarm_key is not None)
        nursery.start_soon(transport.relay_access.close_idle)
        for listener in listeners:
            nursery.start_soon(trio.serve_listeners, transport.accept, [listener])
        for address, relay in relays.items():
            nursery.start_soon(listen_through, transport.relay_access, relay, address, transport.reachable_at)
        if listeners and not announce:
            nursery.start_soon(transport.follow_interfaces, listeners)
        try:
            yield transport
        finally:
            with trio.CancelScope(shield=True):
                await transport.aclose()
                await public.aclose()


def public_transport(
    identity: Identity, limits: Limits, nursery: trio.Nursery, meter: Meter | None
) -> Libp2pTransport:
    """A transport for peers that are not Gossamer nodes. It only dials, and serves only libp2p's own protocols.

    Its identify answers contain no addresses. go-libp2p forgets addresses learned from identify 15 minutes after the
    connection closes, even if a provider record has them too.
    """
    local, handshake = PeerRecord(identity.peer, ()), ForeignHandshake(identity)
    return Libp2pTransport(
        local, (), handshake, ConnectionGater(), public_limits(limits), nursery, None, meter
    )


class Libp2pTransport:
    """Implements Transport. Made by ``open_libp2p``, whose nursery runs all of its tasks."""

    relay_access: RelayAccess
    """Set by ``reach_public_relays_by``. A public transport has none: it never dials through a relay."""

    def __init__(
        self,
        local: PeerRecord,
        listening: tuple[str, ...],
        handshake: NoiseHandshake,
        gater: ConnectionGater,
        limits: Limits,
        nursery: trio.Nursery,
        relay_terms: RelayTerms | None,
        meter: Meter | None = None,
    ) -> None:
        self._own = local
        self._local = local
        self._told: tuple[Sequence[str], Sequence[str]] = (), ()
        """What was announced last, beside our own addresses."""
        self._through: dict[str, bool] = {}
        """Our addresses through relays that were named by hand, and whether they are any good now."""
        self._handshake = handshake
        self._gater = gater
        self.listening = listening
        """The sockets' own addresses, whatever is announced; a wildcard stands for every interface of its family."""
        self._limits = limits
        self._nursery = nursery
        self.meter = meter or Meter()
        self._dials: dict[PeerId, trio.Lock] = {}
        self._protocols = Protocols(limits, nursery)
        self._connections = Connections(self._protocols, limits, self._dial_address)
        self._looks = Looks(local.peer, handshake, gater, limits=limits, meter=self.meter)
        self._inbound = Inbound(
            self._connections, handshake, gater, limits=limits, meter=self.meter, looks=self._looks
        )
        self.identify = Identify(self, limits, self._protocols.served, self._connections.seen_at)
        self.identify.serve()
        self._circuits = Circuits(self, limits=limits, take=self._take_circuit)
        self._circuits.serve()
        self._hole_puncher = HolePuncher(
            self,
            self._connections,
            limits,
            ends_at=self._ends_at,
            dial=self._join_over,
            answer=self._answer_over,
        )
        self._hole_puncher.serve()
        self._upgrades = Upgrades(self._connections, self.identify, self._hole_puncher, self._dial)
        self.relay = None if relay_terms is None else Relay(self, relay_terms, limits=limits)
        if self.relay is not None:
            self.relay.serve()

    def reach_public_relays_by(self, public: Libp2pTransport, *, private: bool) -> None:
        """Connect to public relays through ``public``, and take over the circuits that arrive there."""
        self.relay_access = RelayAccess(self, public, private=private)
        public._circuits.take = self._take_circuit

    def limited_peers(self) -> list[PeerId]:
        """The peers that are connected only by circuits which their relay cuts after little data or time."""
        return [peer for peer in self.peers() if self._connections.is_limited(peer)]

    async def observed_by(self, peer: PeerId) -> str | None:
        """Our address as a connected peer sees it, asked once per connection. Raises GossamerError."""
        if (link := self._connections.best(peer)) is None:
            raise PeerUnreachable(f"not connected to {peer}")
        if link.observed is None:
            link.observed = (await self.identify.ask(peer)).observed
        return link.observed

    # --- Transport ----------------------------------------------------------------------------------------------

    @property
    def local(self) -> PeerRecord:
        """Our own id and where we can be dialled."""
        return self._local

    def announce(self, addresses: Sequence[str], relayed: Sequence[str] = ()) -> None:
        """Tell others of ``addresses`` before our own, and of ``relayed`` after them, from now on."""
        self._told = addresses, relayed
        through = [address for address, reachable in self._through.items() if reachable]
        most = max(0, self._limits.addresses_per_peer_max - len(addresses) - len(through) - len(relayed))
        told = (*addresses, *self._own.addresses[:most], *through, *relayed)
        self._local = PeerRecord(self._own.peer, tuple(dict.fromkeys(told)))

    def reachable_at(self, address: str, reachable: bool) -> None:
        """Whether others reach us at ``address``, through a relay."""
        self._through[address] = reachable
        self.announce(*self._told)

    async def follow_interfaces(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Tell others of the addresses at which this machine has ``listeners`` at the time, until cancelled."""
        while True:
            await trio.sleep(INTERFACES_LOOK_S)
            with contextlib.suppress(OSError):  # A look takes a file descriptor, and none may be free.
                addresses = await trio.to_thread.run_sync(dialable_addresses, listeners)
                if addresses != self._own.addresses:
                    self._own = PeerRecord(self._own.peer, addresses)
                    self.announce(*self._told)

    def peers(self) -> frozenset[PeerId]:
        """The peers connected right now."""
        return self._connections.events.connected

    def idle_peers(self) -> list[PeerId]:
        """The connected peers with whom no stream is open, sorted."""
        return self._connections.idle_peers()

    def dialled(self, peer: PeerId) -> str | None:
        """The address at which we have dialled a connected peer; None where it has dialled us."""
        return self._connections.dialled(peer)

    def host_of(self, peer: PeerId) -> str | None:
        """The IP address that a connected peer's packets come from; None where a relay stands between."""
        return self._connections.host_of(peer)

    def relay_of(self, peer: PeerId) -> PeerId | None:
        """Who carries the connection to ``peer``; None for a direct one, and where there is none."""
        return self._connections.relay_of(peer)

    def relays(self) -> frozenset[PeerId]:
        """Who carries connections of ours, or is to."""
        return self._connections.relays() | frozenset(self._circuits.held)

    async def portion(self, peer: PeerId) -> int | None:
        """How much to ask ``peer`` for at a time, where a relay cuts connections after little; None elsewhere."""
        return await self._connections.portion(peer)

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """A new subscription to connections coming and going."""
        return self._connections.events.subscribe()

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:
        """Answer inbound streams of ``protocol`` with ``handler``."""
        self._protocols.serve(protocol, handler)

    def traffic(self) -> Traffic:
        """Totals since the transport opened, and the streams open now."""
        return Traffic(
            bytes_sent=self.meter.bytes_sent,
            bytes_received=self.meter.bytes_received,
            streams_open=self._connections.streams_open,
            streams_refused=self._protocols.streams_refused,
            connections_refused=dict(self._gater.refusals),
            refused_s=dict(self._gater.refused_s),
        )

    async def connect(self, record: PeerRecord, *, direct: bool = False) -> None:
        """Connect to a peer over the first of its addresses that works. Raises PeerUnreachable.

        ``direct``: also where a relay carries the connection that there is, and not through one again.
        """
        if record.peer == self._local.peer:
            raise PeerUnreachable("that is this node's own id")
        if not self._gater.allows(record.peer):
            raise PeerUnreachable(f"{record.peer} is not on this node's allow-list")
        lock = self._dials.setdefault(record.peer, trio.Lock())
        try:
            async with lock:
                if direct and self.relay_of(record.peer) is not None:
                    await self._dial_directly(record)
                elif record.peer not in self._connections:
                    await self._dial(record)
        finally:
            if not lock.statistics().tasks_waiting and not lock.locked():
                self._dials.pop(record.peer, None)

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        """A stream to a connected peer, which may be written to at once. Raises PeerUnreachable or StreamBroken."""
        link = self._connections.best(peer)
        if link is None:
            raise PeerUnreachable(f"not connected to {peer}")
        try:
            stream = await link.session.open_stream()
        except trio.BrokenResourceError as error:
            raise PeerUnreachable(f"the connection to {peer} is gone: {error}") from error
        await multistream.propose(stream, protocol)
        return stream

    async def answers_at(self, peer: PeerId, address: str) -> None:
        """Whether ``peer`` answers at ``address``, on a connection made for that alone. Raises PeerUnreachable.

        Asked for our own id, whether another process with our key does: this node itself does not count.
        """
        await self._looks.answers_at(peer, address)

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        """Be reachable through ``relay`` until this fails or is cancelled; ``held`` is called once it is so."""
        await self._circuits.hold_reservation(relay, held)

    def offer_relay(self, offered: bool) -> None:
        """Whether to carry connections for peers that cannot be dialled, if this one is willing to at all."""
        if self.relay is not None:
            self.relay.offered = offered

    async def disconnect(self, peer: PeerId, reason: str) -> None:
        """Close every connection to ``peer``."""
        await self._connections.close(reason, peer)

    async def aclose(self) -> None:
        """Say goodbye to every peer and end all subscriptions."""
        await self._connections.close("this node is stopping")
        self._connections.events.close()

    async def accept(self, socket: trio.SocketStream) -> None:
        """Take one inbound connection from its first byte to its end."""
        await self._inbound.accept(socket)

    # --- making connections -------------------------------------------------------------------------------------

    async def _dial_directly(self, record: PeerRecord) -> None:
        addresses = tuple(each for each in record.addresses if split_circuit(each) is None)
        try:
            await self._dial(PeerRecord(record.peer, addresses))
        except PeerUnreachable:
            if not await self._hole_puncher.punch(record.peer):
                await self._change_to_member_relay(record)
                raise

    async def _change_to_member_relay(self, record: PeerRecord) -> None:
        """Replace a limited circuit by one through a connected member, if the peer has a slot at one."""
        if self._connections.is_limited(record.peer):
            current = self.relay_of(record.peer)
            others = [each for each in record.addresses if _relay_in(each) in self.peers() - {current}]
            with contextlib.suppress(PeerUnreachable):
                await self._dial(PeerRecord(record.peer, tuple(others)))

    def _dial_order(self, address: str) -> int:
        """Direct addresses first, then circuits through connected members, which carry more than public relays."""
        relay = _relay_in(address)
        return 0 if relay is None else 1 if relay in self._connections else 2

    async def _dial(self, record: PeerRecord) -> None:
        """Try all addresses, the best first."""
        if len(self._connections) >= self._limits.peers_max:
            raise PeerUnreachable(f"already connected to {self._limits.peers_max} peers")
        if not record.addresses:
            raise PeerUnreachable(f"cannot reach {record.peer} (no address is known)")
        ordered = sorted(record.addresses, key=self._dial_order)
        failures = await race(
            ordered[: self._limits.addresses_per_peer_max],
            partial(self._dial_address, record.peer),
            timeout_s=self._limits.dial_timeout_s,
        )
        if failures is None:
            return
        for address, error in failures:
            if isinstance(error, SwarmKeyMismatch):
                self._gater.tell(
                    logging.WARNING, "swarm-key at a peer", f"{record.peer} at {address}: {error}"
                )
        raise unreachable(record.peer, failures)

    async def _dial_address(self, peer: PeerId, address: str) -> None:
        """Connect to ``peer`` at one address, which may lead through a relay."""
        if (circuit := split_circuit(address)) is not None:
            relay_address, relay = circuit
            carrier = await self.relay_access.connect(PeerRecord(relay, (relay_address,)))
            if carrier is not self:
                # Known in advance, so that a hole punch is not delayed by asking. Without it the circuit still works.
                with contextlib.suppress(GossamerError):
                    await carrier.observed_by(relay)
            stream: MeteredStream = await carrier._circuits.open(relay, peer)
            await self._join(peer, stream, dialled=address, seen_at=None, relay=relay)
        else:
            await self._join_over(await trio.open_tcp_stream(*host_and_port(address)), peer, dialled=address)

    async def _take_circuit(self, stream: CircuitStream, source: PeerId, relay: PeerId) -> None:
        """Run a circuit that ``source`` has opened, if it is admitted, until it ends."""
        origin = f"{source} by way of {relay}"
        link = await self._inbound.admit(stream, origin, seen_at=None, relay=relay, expected=source)
        if link is not None:
            self._nursery.start_soon(self._upgrades.upgrade, source)
            await self._connections.run(link)

    async def _ends_at(self, relay: PeerId) -> tuple[End | None, str | None]:
        carrier = self.relay_access.transport_of(relay)
        own = carrier._connections.own_end(relay)
        return own, None if own is None else await carrier.observed_by(relay)

    async def _join_over(
        self, socket: trio.SocketStream, peer: PeerId, *, dialled: str | None = None
    ) -> None:
        """Be connected with ``peer`` over ``socket``, as the one who has dialled. Raises GossamerError."""
        share_port(socket.socket)
        stream = DialledSocket(socket, self.meter)
        link = await self._join(peer, stream, dialled=dialled, seen_at=other_end(socket), relay=None)
        link.own_end = own_end(socket)

    async def _answer_over(self, socket: trio.SocketStream, peer: PeerId) -> None:
        """The same, as the one who was dialled."""
        link = await self._inbound.admit(
            MeteredStream(socket, self.meter),
            f"{peer}, whom we have dialled at the same moment,",
            seen_at=other_end(socket),
            relay=None,
            expected=peer,
        )
        if link is not None:
            self._nursery.start_soon(self._connections.run, link)
        else:
            await trio.aclose_forcefully(socket)

    async def _join(
        self,
        peer: PeerId,
        stream: MeteredStream,
        *,
        dialled: str | None,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
    ) -> Connection:
        try:
            carrier = await self._handshake.dial(stream, peer)
            await select_multiplexer(carrier, self._local.peer)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        link = self._connections.register(
            peer,
            carrier,
            initiator=True,
            dialled=dialled,
            seen_at=seen_at,
            relay=relay,
            allowance=allowance_of(stream),
        )
        self._nursery.start_soon(self._connections.run, link)
        self._nursery.start_soon(self._connections.renew, link)
        return link


def _relay_in(address: str) -> PeerId | None:
    return circuit[1] if (circuit := split_circuit(address)) is not None else None
