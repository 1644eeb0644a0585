"""TCP hole punching with DCUtR (https://github.com/libp2p/specs/blob/master/relay/DCUtR.md).

Two peers behind NATs use their relayed connection to agree on a moment at which each dials the other's
observed address. Each NAT then treats the incoming packets as replies. The dial must come from the port that
the relay observes, so it reuses the port of the connection to the relay.
"""

import contextlib
import ipaddress
import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.common.errors import AddressError, GossamerError, MalformedMessage, StreamBroken, TransportError
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.connections import ConnectionTable
from gossamer.p2p.libp2p.protocols.binary_addresses import pack_address, unpack_addresses
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.protocols.identify import Identify
from gossamer.p2p.libp2p.relay.messages import HolePunch
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.port_reuse import Endpoint, dial_from
from gossamer.p2p.transport import PeerId, PeerInfo, ProtocolName, Transport

DCUTR_PROTOCOL = ProtocolName("/libp2p/dcutr")
MESSAGE_BYTES_MAX = 4096
TRIES_MAX = 3
ADDRESSES_MAX = 2
"""Maximum number of a peer's addresses to dial. It is low because a peer could name a third party's addresses."""
OPEN_S = 5.0
"""Timeout of the simultaneous open. TCP retransmits a SYN that arrived too early after 1 s and 3 s."""
RETRY_S = 60.0  # A peer may initiate one failed exchange in this time.
PAUSES_S = (1.0, 2.0, RETRY_S)
"""Pauses between attempts; the last repeats. The short ones cover a circuit that closed during the exchange."""
POLL_S = 0.25

_log = logging.getLogger(__name__)

UpgradeSocket = Callable[[trio.SocketStream, PeerId], Awaitable[None]]
"""Secures and multiplexes a socket. Raises GossamerError or OSError."""

RelayEndpoints = Callable[[PeerId], Awaitable[tuple[Endpoint | None, str | None]]]
"""Returns the local endpoint of our connection to a relay, and the address at which the relay observes it."""


class HolePuncher:
    """A simultaneous open has no natural roles: the responder upgrades with ``dial``, the initiator with ``answer``."""

    def __init__(
        self,
        transport: Transport,
        connections: ConnectionTable,
        limits: Limits,
        *,
        relay_endpoints: RelayEndpoints,
        dial: UpgradeSocket,
        answer: UpgradeSocket,
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._relay_endpoints = relay_endpoints
        self._limits = limits
        self._dial = dial
        self._answer = answer
        self._not_before_s: dict[PeerId, float] = {}
        """The earliest time at which each peer may initiate another exchange."""
        self._initiating: dict[PeerId, trio.Event] = {}
        """The exchanges that we have initiated. Each event is set when its exchange ends."""
        connections.on_direct = self._clear_rate_limit

    def serve(self) -> None:
        self._transport.serve(DCUTR_PROTOCOL, self._respond)

    async def punch(self, peer: PeerId) -> bool:
        """Try to upgrade the relayed connection to ``peer``, and return whether a direct connection now exists.

        The side that accepted the circuit initiates. If both sides have dialled, the smaller peer id initiates.
        """
        also_dialled = self._transport.dialled(peer) is not None
        if not self._connections.has_inbound_circuit(peer) or (
            also_dialled and self._transport.local.peer > peer
        ):
            return False
        if (in_progress := self._initiating.get(peer)) is not None:
            await in_progress.wait()
            return self._is_direct(peer)
        self._initiating[peer] = trio.Event()
        try:
            own, observed = await self._local_endpoints(peer)
            with contextlib.closing(await self._transport.open_stream(peer, DCUTR_PROTOCOL)) as stream:
                await stream.wait_agreed()  # Keeps negotiation out of the round-trip measurement.
                for _ in range(TRIES_MAX):
                    if await self._initiate(peer, stream, own, observed):
                        return True
        except (GossamerError, trio.BrokenResourceError) as error:
            _log.debug("no hole punched to %s: %s", peer, error)
        finally:
            self._initiating.pop(peer).set()
        return False

    async def _initiate(self, peer: PeerId, stream: FlowStream, own: Endpoint, observed: str) -> bool:
        began_s = trio.current_time()
        await send(stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=[pack_address(observed)]))
        theirs = await self._receive_addresses(stream)
        round_trip_s = trio.current_time() - began_s
        await send(stream, HolePunch(type=HolePunch.SYNC))
        await trio.sleep(round_trip_s / 2)
        return await self._simultaneous_open(peer, own, theirs, self._answer)

    async def _respond(self, peer: PeerId, stream: FlowStream) -> None:
        both_initiate = peer in self._initiating and self._transport.local.peer < peer
        if self._transport.relay_of(peer) is None or both_initiate:
            return
        own, observed = await self._local_endpoints(peer)
        for attempt in range(TRIES_MAX):
            theirs = await self._receive_addresses(stream)
            if attempt == 0 and not self._may_initiate(peer):
                return
            await send(stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=[pack_address(observed)]))
            if (await self._receive(stream)).type != HolePunch.SYNC:
                raise MalformedMessage("expected a DCUtR SYNC message")
            if await self._simultaneous_open(peer, own, theirs, self._dial):
                return

    async def _simultaneous_open(
        self, peer: PeerId, own: Endpoint, theirs: Sequence[Endpoint], upgrade: UpgradeSocket
    ) -> bool:
        socket = await dial_from(own, theirs, timeout_s=OPEN_S)
        if socket is not None:
            upgraded = False
            try:
                with trio.fail_after(self._limits.dial_timeout_s):
                    await upgrade(socket, peer)
                upgraded = True
            except (GossamerError, OSError, trio.TooSlowError) as error:
                _log.debug("handshake with %s failed after a hole punch: %s", peer, error)
            finally:
                if not upgraded:
                    await trio.aclose_forcefully(socket)
        return self._is_direct(peer)

    def _clear_rate_limit(self, peer: PeerId) -> None:
        """Let a directly connected peer punch again at once if that connection ends."""
        self._not_before_s.pop(peer, None)

    def _is_direct(self, peer: PeerId) -> bool:
        return self._transport.relay_of(peer) is None and peer in self._transport.peers()

    def _may_initiate(self, peer: PeerId) -> bool:
        now_s = trio.current_time()
        self._not_before_s = {other: at_s for other, at_s in self._not_before_s.items() if at_s > now_s}
        if peer in self._not_before_s:
            return False
        self._not_before_s[peer] = now_s + RETRY_S
        return True

    async def _local_endpoints(self, peer: PeerId) -> tuple[Endpoint, str]:
        """Return the local endpoint and the observed address of our connection to the relay that ``peer`` uses."""
        relay = self._transport.relay_of(peer)
        own, observed = (None, None) if relay is None else await self._relay_endpoints(relay)
        if own is None or observed is None or _public_endpoint(observed) is None:
            raise TransportError(f"the relay {relay} did not observe a public address for this node")
        return own, observed

    async def _receive_addresses(self, stream: FlowStream) -> list[Endpoint]:
        """Receive the peer's CONNECT message and return its public endpoints."""
        message = await self._receive(stream)
        if message.type != HolePunch.CONNECT:
            raise MalformedMessage("expected a DCUtR CONNECT message")
        endpoints = map(_public_endpoint, unpack_addresses(message.ObsAddrs, 8 * ADDRESSES_MAX))
        return [endpoint for endpoint in dict.fromkeys(endpoints) if endpoint is not None][:ADDRESSES_MAX]

    async def _receive(self, stream: FlowStream) -> HolePunch:
        with trio.move_on_after(self._limits.stream_timeout_s):
            return await receive(stream, HolePunch, bytes_max=MESSAGE_BYTES_MAX)
        raise StreamBroken("no answer in time")


def is_public_address(address: str) -> bool:
    return _public_endpoint(address) is not None


def _public_endpoint(address: str) -> Endpoint | None:
    try:
        host, port = host_and_port(address)
        ip = ipaddress.ip_address(host)
    except AddressError, ValueError:
        return None
    return (host, port) if ip.is_global and not ip.is_multicast else None


class CircuitUpgrader:
    """Upgrades an accepted limited circuit at once, so that a newcomer already fetches the base model directly.

    It punches a hole and also tries the peer's announced addresses with ``dial``, in case one has an open port.
    """

    def __init__(
        self,
        connections: ConnectionTable,
        identify: Identify,
        hole_puncher: HolePuncher,
        dial: Callable[[PeerInfo], Awaitable[None]],
    ) -> None:
        self._connections = connections
        self._identify = identify
        self._hole_puncher = hole_puncher
        self._dial = dial
        self._running: set[PeerId] = set()

    async def upgrade(self, peer: PeerId) -> None:
        """Keep trying for as long as ``peer`` is connected only by limited circuits."""
        if peer in self._running:
            return
        self._running.add(peer)
        try:
            pauses_s = iter(PAUSES_S)
            while self._connections.is_limited(peer):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._attempt, peer, next(pauses_s, RETRY_S), nursery.cancel_scope)
                    while self._connections.is_limited(peer):  # noqa: ASYNC110 - three kinds of event end it
                        await trio.sleep(POLL_S)
                    nursery.cancel_scope.cancel()
        finally:
            self._running.discard(peer)

    async def _attempt(self, peer: PeerId, pause_s: float, scope: trio.CancelScope) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hole_puncher.punch, peer)
            nursery.start_soon(self._dial_announced, peer)
        await trio.sleep(pause_s)
        scope.cancel()

    async def _dial_announced(self, peer: PeerId) -> None:
        with contextlib.suppress(GossamerError):
            announced = (await self._identify.ask(peer)).listen_addresses
            addresses = tuple(filter(is_public_address, announced))[:ADDRESSES_MAX]
            await self._dial(PeerInfo(peer, addresses))
