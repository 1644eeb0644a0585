"""The Transport implementation for real sockets: libp2p's TCP, Noise and yamux stack.

Only the Noise handshake comes from py-libp2p. The other layers are wire-compatible reimplementations, because
py-libp2p's host lets a handler's exception end the program, offers plaintext connections, never frees inbound
connection slots, trusts announced lengths and does not enforce receive windows.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from functools import partial

import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError, PeerUnreachable, SwarmKeyMismatch
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey, Ticket
from gossamer.p2p.libp2p.circuit_limits import CircuitStream, budget_of
from gossamer.p2p.libp2p.connections import Connection, ConnectionTable
from gossamer.p2p.libp2p.inbound import InboundUpgrader, remote_endpoint
from gossamer.p2p.libp2p.mux.negotiation import select_multiplexer
from gossamer.p2p.libp2p.probe_dials import ProbeDialler
from gossamer.p2p.libp2p.protocols.identify import Identify
from gossamer.p2p.libp2p.relay.client import RelayClient
from gossamer.p2p.libp2p.relay.hole_punching import CircuitUpgrader, HolePuncher
from gossamer.p2p.libp2p.relay.server import RelayConfig, RelayService
from gossamer.p2p.libp2p.relay_access import RelayAccess, public_limits
from gossamer.p2p.libp2p.relay_listening import listen_through, parse_relay
from gossamer.p2p.libp2p.security.admission import Admission
from gossamer.p2p.libp2p.security.foreign_handshake import ForeignHandshake
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.dialled_socket import DialledSocket
from gossamer.p2p.libp2p.tcp.happy_eyeballs import race, unreachable
from gossamer.p2p.libp2p.tcp.listening import dialable_addresses, host_and_port, listen_on, multiaddr_of
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.libp2p.tcp.port_reuse import Endpoint, local_endpoint, share_port
from gossamer.p2p.streams import multistream
from gossamer.p2p.streams.protocols import ProtocolRouter
from gossamer.p2p.transport import PeerEvent, PeerId, PeerInfo, ProtocolName, StreamHandler, Traffic

INTERFACE_POLL_S = 10.0
"""How often local addresses are checked: laptops change networks, and a daemon may start before the network is up."""


@contextlib.asynccontextmanager
async def open_libp2p(
    identity: Identity,
    *,
    listen: Sequence[str],
    announce: Sequence[str] = (),
    limits: Limits = DEFAULT_LIMITS,
    swarm_key: SwarmKey | Ticket | None = None,
    wall_time_s: Callable[[], float] | None = None,
    on_admitted: Callable[[SwarmKey], None] = lambda key: None,
    is_stopping: Callable[[], bool] = lambda: False,
    allowed: Collection[PeerId] = (),
    relay_config: RelayConfig | None = None,
    preferred_ports: Mapping[str, Sequence[int]] | None = None,
) -> AsyncIterator[Libp2pTransport]:
    """Open a transport. Leaving the block closes every connection gracefully.

    * ``listen``: multiaddrs such as ``/ip4/0.0.0.0/tcp/4100`` (port 0 picks a free port) or circuit addresses
      (see ``relay_listening``). If empty, the transport only dials.
    * ``announce``: addresses to announce instead of those of the local interfaces, for a forwarded port.
    * ``swarm_key``: if set, only peers with the same key can connect. With a ticket, the first member that is
      dialled sends the key, which is passed to ``on_admitted``.
    * ``wall_time_s``: if set, newcomers can enter with a ticket that is valid by this clock, until ``is_stopping``.
    * ``allowed``: if not empty, only these peers can connect.
    * ``relay_config``: if set, the node acts as a relay once ``offer_relay(True)`` is called.
    * ``preferred_ports``: the ports to try first, for each address in ``listen`` with port 0.

    Raises AddressError or PortInUse before starting anything.
    """
    async with contextlib.AsyncExitStack() as sockets, open_service_nursery() as nursery:
        relays = {address: relay for address in listen if (relay := parse_relay(address)) is not None}
        listeners = [
            await sockets.enter_async_context(
                await listen_on(address, (preferred_ports or {}).get(address, ()))
            )
            for address in listen
            if address not in relays
        ]
        addresses = tuple(announce) or dialable_addresses(listeners)
        listening = tuple(multiaddr_of(*listener.socket.getsockname()[:2]) for listener in listeners)
        admission = None if swarm_key is None else Admission(swarm_key, wall_time_s, on_admitted, is_stopping)
        handshake, gater = NoiseHandshake(identity, admission), ConnectionGater(allowed)
        local = PeerInfo(identity.peer, addresses)
        transport = Libp2pTransport(local, listening, handshake, gater, limits, nursery, relay_config)
        public = public_transport(identity, limits, nursery, transport.meter)
        transport.attach_public_transport(public, private=swarm_key is not None)
        nursery.start_soon(transport.relay_access.close_idle)
        for address, relay in relays.items():
            nursery.start_soon(
                listen_through, transport.relay_access, relay, address, transport.set_reachable
            )
        serve = partial(trio.serve_listeners, transport._inbound.accept, handler_nursery=nursery)
        try:
            # The listeners close first. A peer that redials would take an aborted handshake for a wrong swarm key.
            async with open_service_nursery() as accepting:
                for listener in listeners:
                    accepting.start_soon(serve, [listener])
                if listeners and not announce:
                    accepting.start_soon(transport.follow_interfaces, listeners)
                yield transport
        finally:
            with trio.CancelScope(shield=True):
                await transport.aclose()
                await public.aclose()


def public_transport(
    identity: Identity, limits: Limits, nursery: trio.Nursery, meter: Meter | None
) -> Libp2pTransport:
    """Create a dial-only transport for peers that are not Gossamer nodes. It serves only libp2p's own protocols.

    Its identify replies contain no addresses, because go-libp2p forgets addresses learned from identify 15
    minutes after the connection closes, even if a provider record also has them.
    """
    local, handshake = PeerInfo(identity.peer, ()), ForeignHandshake(identity)
    return Libp2pTransport(
        local, (), handshake, ConnectionGater(), public_limits(limits), nursery, None, meter
    )


@contextlib.asynccontextmanager
async def open_public_transport(
    identity: Identity, *, meter: Meter | None = None
) -> AsyncIterator[Libp2pTransport]:
    """Open a ``public_transport`` for DHT queries, which keeps DHT nodes from being mistaken for members."""
    async with open_service_nursery() as nursery:
        transport = public_transport(identity, DEFAULT_LIMITS, nursery, meter)
        try:
            yield transport
        finally:
            with trio.CancelScope(shield=True):
                await transport.aclose()


class Libp2pTransport:
    """Implements Transport. Created by ``open_libp2p``, whose nursery runs all of its tasks."""

    relay_access: RelayAccess
    """Set by ``attach_public_transport``. A public transport has none, because it never dials through a relay."""

    def __init__(
        self,
        local: PeerInfo,
        listening: tuple[str, ...],
        handshake: NoiseHandshake,
        gater: ConnectionGater,
        limits: Limits,
        nursery: trio.Nursery,
        relay_config: RelayConfig | None,
        meter: Meter | None = None,
    ) -> None:
        self._base_info = local
        self._local = local
        self._announced: tuple[Sequence[str], Sequence[str]] = (), ()
        self._relay_addresses: dict[str, bool] = {}
        """Manually configured circuit addresses, and whether each currently has a reservation."""
        self._handshake = handshake
        self._gater = gater
        self.listening = listening
        """The addresses that the sockets are bound to. Unlike announced addresses, they may be wildcards."""
        self._limits = limits
        self._nursery = nursery
        self.meter = meter or Meter()
        self._dials: dict[PeerId, trio.Lock] = {}
        self._protocols = ProtocolRouter(limits, nursery)
        self._connections = ConnectionTable(self._protocols, limits, self._dial_address)
        self._prober = ProbeDialler(local.peer, handshake, gater, limits=limits, meter=self.meter)
        self._inbound = InboundUpgrader(
            self._connections, handshake, gater, limits=limits, meter=self.meter, prober=self._prober
        )
        self.identify = Identify(self, limits, self._protocols.served, self._connections.seen_at)
        self.identify.serve()
        self._circuits = RelayClient(self, limits=limits, on_circuit=self._accept_circuit)
        self._circuits.serve()
        self._hole_puncher = HolePuncher(
            self,
            self._connections,
            limits,
            relay_endpoints=self._relay_endpoints,
            dial=self._upgrade_outbound_socket,
            answer=self._upgrade_inbound_socket,
        )
        self._hole_puncher.serve()
        self._upgrades = CircuitUpgrader(self._connections, self.identify, self._hole_puncher, self._dial)
        self.relay = None if relay_config is None else RelayService(self, relay_config, limits=limits)
        if self.relay is not None:
            self.relay.serve()

    def attach_public_transport(self, public: Libp2pTransport, *, private: bool) -> None:
        """Connect to public relays through ``public``, and accept the circuits that arrive on it."""
        self.relay_access = RelayAccess(self, public, private=private)
        public._circuits.on_circuit = self._accept_circuit

    def limited_peers(self) -> list[PeerId]:
        return [peer for peer in self.peers() if self._connections.is_limited(peer)]

    async def observed_by(self, peer: PeerId) -> str | None:
        """Return our address as a connected peer observes it, cached per connection. Raises GossamerError."""
        if (connection := self._connections.best(peer)) is None:
            raise PeerUnreachable(f"not connected to {peer}")
        if connection.observed is None:
            connection.observed = (await self.identify.ask(peer)).observed
        return connection.observed

    # --- Transport ------------------------------------------------------------------------------------------

    @property
    def local(self) -> PeerInfo:
        return self._local

    def announce(self, addresses: Sequence[str], relayed: Sequence[str] = ()) -> None:
        self._announced = addresses, relayed
        via_relay = [address for address, reachable in self._relay_addresses.items() if reachable]
        own_count = max(
            0, self._limits.addresses_per_peer_max - len(addresses) - len(via_relay) - len(relayed)
        )
        combined = (*addresses, *self._base_info.addresses[:own_count], *via_relay, *relayed)
        self._local = PeerInfo(self._base_info.peer, tuple(dict.fromkeys(combined)))

    def set_reachable(self, address: str, reachable: bool) -> None:
        self._relay_addresses[address] = reachable
        self.announce(*self._announced)

    async def follow_interfaces(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Update the announced addresses whenever the machine's interfaces change, until cancelled."""
        while True:
            await trio.sleep(INTERFACE_POLL_S)
            # Listing interfaces needs a file descriptor, and none may be free.
            with contextlib.suppress(OSError):
                addresses = await trio.to_thread.run_sync(dialable_addresses, listeners)
                if addresses != self._base_info.addresses:
                    self._base_info = PeerInfo(self._base_info.peer, addresses)
                    self.announce(*self._announced)

    def peers(self) -> frozenset[PeerId]:
        return self._connections.events.connected

    def idle_peers(self) -> list[PeerId]:
        return self._connections.idle_peers()

    def dialled(self, peer: PeerId) -> str | None:
        return self._connections.dialled(peer)

    def host_of(self, peer: PeerId) -> str | None:
        return self._connections.host_of(peer)

    def relay_of(self, peer: PeerId) -> PeerId | None:
        return self._connections.relay_of(peer)

    def relays(self) -> frozenset[PeerId]:
        return self._connections.relays() | frozenset(self._circuits.held)

    async def request_size(self, peer: PeerId) -> int | None:
        return await self._connections.request_size(peer)

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._connections.events.subscribe()

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:
        self._protocols.serve(protocol, handler)

    def traffic(self) -> Traffic:
        return Traffic(
            bytes_sent=self.meter.bytes_sent,
            bytes_received=self.meter.bytes_received,
            streams_open=self._connections.streams_open,
            streams_refused=self._protocols.streams_refused,
            connections_refused=dict(self._gater.refusals),
            refused_s=dict(self._gater.refused_s),
        )

    async def connect(self, info: PeerInfo, *, direct: bool = False) -> None:
        if info.peer == self._local.peer:
            raise PeerUnreachable("that is this node's own id")
        if not self._gater.allows(info.peer):
            raise PeerUnreachable(f"{info.peer} is not on this node's allow-list")
        lock = self._dials.setdefault(info.peer, trio.Lock())
        try:
            async with lock:
                if direct and self.relay_of(info.peer) is not None:
                    await self._dial_directly(info)
                elif info.peer not in self._connections:
                    await self._dial(info)
        finally:
            if not lock.statistics().tasks_waiting and not lock.locked():
                self._dials.pop(info.peer, None)

    async def connect_through(self, peer: PeerId, neighbour: PeerId) -> None:
        if not self._gater.allows(peer) or len(self.peers() - {peer}) >= self._limits.peers_max:
            raise PeerUnreachable(f"this node may not connect to {peer} now")
        replaced = self._connections.circuits(peer)
        try:
            with trio.fail_after(self._limits.dial_timeout_s):
                stream = await self._circuits.open(neighbour, peer)
                await self._upgrade_outbound(peer, stream, dialled=None, seen_at=None, relay=neighbour)
        except (GossamerError, OSError, trio.TooSlowError) as error:
            raise PeerUnreachable(f"cannot reach {peer} through {neighbour}", why=str(error)) from error
        for circuit in replaced:
            circuit.replaced = True

    def allow_detours(self, is_member: Callable[[PeerId], bool]) -> None:
        self._circuits.is_member = is_member
        if self.relay is not None:
            self.relay.is_member = is_member

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        connection = self._connections.best(peer)
        if connection is None:
            raise PeerUnreachable(f"not connected to {peer}")
        try:
            stream = await connection.session.open_stream()
        except trio.BrokenResourceError as error:
            raise PeerUnreachable(f"the connection to {peer} is gone: {error}") from error
        await multistream.propose(stream, protocol)
        return stream

    async def answers_at(self, peer: PeerId, address: str) -> None:
        await self._prober.answers_at(peer, address)

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        await self._circuits.hold_reservation(relay, held)

    def offer_relay(self, offered: bool) -> None:
        if self.relay is not None:
            self.relay.offered = offered

    async def disconnect(self, peer: PeerId, reason: str) -> None:
        await self._connections.close(reason, peer)

    async def aclose(self) -> None:
        await self._connections.close("this node is stopping")
        self._connections.events.close()

    # --- making connections ---------------------------------------------------------------------------------

    async def _dial_directly(self, info: PeerInfo) -> None:
        addresses = tuple(address for address in info.addresses if split_circuit(address) is None)
        try:
            await self._dial(PeerInfo(info.peer, addresses))
        except PeerUnreachable:
            if not await self._hole_puncher.punch(info.peer):
                raise

    def _dial_order(self, address: str) -> int:
        """Sort key: direct addresses, then circuits through connected members (higher limits), then public relays."""
        relay = _relay_in(address)
        return 0 if relay is None else 1 if relay in self._connections else 2

    async def _dial(self, info: PeerInfo) -> None:
        if len(self._connections) >= self._limits.peers_max:
            raise PeerUnreachable(f"already connected to {self._limits.peers_max} peers")
        if not info.addresses:
            raise PeerUnreachable(f"cannot reach {info.peer} (no address is known)")
        ordered = sorted(info.addresses, key=self._dial_order)
        failures = await race(
            ordered[: self._limits.addresses_per_peer_max],
            partial(self._dial_address, info.peer),
            timeout_s=self._limits.dial_timeout_s,
        )
        if failures is None:
            return
        for address, error in failures:
            if isinstance(error, SwarmKeyMismatch):
                self._gater.log_throttled(
                    logging.WARNING, "swarm-key at a peer", f"{info.peer} at {address}: {error}"
                )
        raise unreachable(info.peer, failures)

    async def _dial_address(self, peer: PeerId, address: str) -> None:
        if (circuit := split_circuit(address)) is not None:
            relay_address, relay = circuit
            relay_transport = await self.relay_access.connect(PeerInfo(relay, (relay_address,)))
            if relay_transport is not self:
                # Fetch the observed address now so that hole punching need not wait for it. Failure is harmless.
                with contextlib.suppress(GossamerError):
                    await relay_transport.observed_by(relay)
            stream: MeteredStream = await relay_transport._circuits.open(relay, peer)
            await self._upgrade_outbound(peer, stream, dialled=address, seen_at=None, relay=relay)
        else:
            await self._upgrade_outbound_socket(
                await trio.open_tcp_stream(*host_and_port(address)), peer, dialled=address
            )

    async def _accept_circuit(self, stream: CircuitStream, source: PeerId, relay: PeerId) -> None:
        origin = f"{source} via {relay}"
        connection = await self._inbound.admit(stream, origin, seen_at=None, relay=relay, expected=source)
        if connection is not None:
            self._nursery.start_soon(self._upgrades.upgrade, source)
            await self._connections.run(connection)

    async def _relay_endpoints(self, relay: PeerId) -> tuple[Endpoint | None, str | None]:
        relay_transport = self.relay_access.transport_of(relay)
        own = relay_transport._connections.local_endpoint(relay)
        return own, None if own is None else await relay_transport.observed_by(relay)

    async def _upgrade_outbound_socket(
        self, socket: trio.SocketStream, peer: PeerId, *, dialled: str | None = None
    ) -> None:
        """Secure and multiplex ``socket`` in the dialler role. Raises GossamerError."""
        share_port(socket.socket)
        stream = DialledSocket(socket, self.meter)
        connection = await self._upgrade_outbound(
            peer, stream, dialled=dialled, seen_at=remote_endpoint(socket), relay=None
        )
        connection.local_endpoint = local_endpoint(socket)

    async def _upgrade_inbound_socket(self, socket: trio.SocketStream, peer: PeerId) -> None:
        """Secure and multiplex a hole-punched ``socket`` in the listener role."""
        stream, origin = MeteredStream(socket, self.meter), f"{peer} (hole punch)"
        connection = await self._inbound.admit(
            stream, origin, seen_at=remote_endpoint(socket), relay=None, expected=peer
        )
        if connection is not None:
            self._nursery.start_soon(self._connections.run, connection)
        else:
            await trio.aclose_forcefully(socket)

    async def _upgrade_outbound(
        self,
        peer: PeerId,
        stream: MeteredStream,
        *,
        dialled: str | None,
        seen_at: tuple[str, int] | None,
        relay: PeerId | None,
    ) -> Connection:
        try:
            secure = await self._handshake.dial(stream, peer)
            await select_multiplexer(secure, self._local.peer)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        budget = budget_of(stream)
        connection = self._connections.register(
            peer, secure, initiator=True, dialled=dialled, seen_at=seen_at, relay=relay, budget=budget
        )
        self._nursery.start_soon(self._connections.run, connection)
        self._nursery.start_soon(self._connections.renew, connection)
        return connection


def _relay_in(address: str) -> PeerId | None:
    return circuit[1] if (circuit := split_circuit(address)) is not None else None
