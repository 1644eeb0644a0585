"""The Transport interface, through which all communication with other machines passes.

It is implemented by ``p2p.libp2p.transport`` (real sockets) and ``netsim.world.network`` (virtual time).
``tests/conformance`` checks both against this contract:

* Streams are FlowStreams: ordered, half-closeable, authenticated to a ``PeerId``, and encrypted on the real
  network. ``receive_some`` returns ``b""`` at end of file. A broken stream raises
  ``trio.BrokenResourceError`` and a locally closed one ``trio.ClosedResourceError``. The only other error is
  ProtocolUnsupported.
* Opening a stream takes no round trip, and it may be written to immediately. If the peer does not support the
  protocol, the first read raises ProtocolUnsupported, as does every write after the rejection has arrived. A
  caller that only writes must call ``FlowStream.wait_agreed``.
* Each inbound stream is handled in its own task, up to ``Limits.streams_per_peer_max`` per peer, and is
  closed when the handler returns. An exception in a handler resets the stream and is logged; it never reaches
  the daemon.
* A peer that exceeds its receive window or is silent for ``Limits.peer_silence_s`` is disconnected, and a
  ``PeerDown`` with the reason is published.
* At most ``Limits.peers_max`` peers are connected, at most ``Limits.peers_inbound_max`` of them inbound.
* A private swarm admits only peers with its key, and an allow-list only the peers on it.
* All waits are bounded: ``connect`` by ``Limits.dial_timeout_s``, ``wait_agreed`` and a stalled write by
  ``Limits.stream_timeout_s``, and reads by the caller's deadline.
* A connection may run through a relay (``relay_of``). It ends when the connection to the relay ends, or when
  it is idle and a direct connection exists.
* ``aclose`` delivers what was sent and discards what the peer still sends. Data that arrived before a stream
  broke can still be read.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NewType, Protocol

import trio

from gossamer.p2p.flow import FlowStream

PeerId = NewType("PeerId", str)
"""A libp2p peer id in base58 text. For Ed25519 keys it contains the public key itself."""

ProtocolName = NewType("ProtocolName", str)
"""The name and major version of a stream protocol, for example ``/gossamer/shard/1``."""


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """A peer and the addresses it can be dialled at (multiaddrs without the ``/p2p/`` part)."""

    peer: PeerId
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PeerUp:
    """Event: ``peer`` is now connected. ``outbound`` is True if we dialled it."""

    peer: PeerId
    outbound: bool


@dataclass(frozen=True, slots=True)
class PeerDown:
    """Event: the last connection to ``peer`` has ended, for the human-readable ``reason``.

    ``broken`` is True if neither side closed it on purpose, which suggests that the peer is down.
    """

    peer: PeerId
    reason: str
    broken: bool


PeerEvent = PeerUp | PeerDown
StreamHandler = Callable[[PeerId, FlowStream], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Traffic:
    """Transport counters. Byte counts are totals since the transport opened and include protocol overhead."""

    bytes_sent: int
    bytes_received: int
    streams_open: int
    streams_refused: int
    connections_refused: Mapping[str, int]
    """Refused inbound connections by reason: ``swarm-key``, ``not-allowed``, ``own-key``."""
    refused_s: Mapping[str, float] = field(default_factory=dict)
    """Time of the latest refusal for each reason."""


class PeerSet(Protocol):
    """A changing set of peers: all connected peers, or a subset of them."""

    def peers(self) -> frozenset[PeerId]:
        """Return the connected peers in the set."""

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """Subscribe to peers being added and removed. On overflow the oldest event is dropped."""


class Transport(PeerSet, Protocol):
    """A node's interface to the network. Any operation may be delayed, and any connection may drop."""

    @property
    def local(self) -> PeerInfo:
        """Our own id and the addresses others can dial."""

    def announce(self, addresses: Sequence[str], relayed: Sequence[str] = ()) -> None:
        """Announce ``addresses`` before our own and ``relayed`` after them. ``local`` includes both."""

    def idle_peers(self) -> list[PeerId]:
        """Return the connected peers that have no open stream, sorted."""

    def dialled(self, peer: PeerId) -> str | None:
        """Return the address at which we dialled ``peer``, or None if it dialled us or is not connected."""

    def host_of(self, peer: PeerId) -> str | None:
        """Return the remote IP address of a connected peer, or None if the connection is relayed."""

    def relay_of(self, peer: PeerId) -> PeerId | None:
        """Return the relay of the connection to ``peer``, or None if it is direct or does not exist."""

    def relays(self) -> frozenset[PeerId]:
        """Return the peers that relay our connections or hold our reservations. They must stay connected."""

    async def request_size(self, peer: PeerId) -> int | None:
        """Return how many bytes to request from ``peer`` at a time, or None unless its relay has low limits.

        If the circuit is about to reach its limit, waits a few seconds at most for its replacement.
        """

    async def connect(self, info: PeerInfo, *, direct: bool = False) -> None:
        """Connect to a peer by trying its addresses. Returns immediately if it is already connected.

        With ``direct``, try to replace a relayed connection with a direct one. Raises PeerUnreachable, or its
        subclass SwarmKeyMismatch or NotAllowed.
        """

    async def connect_through(self, peer: PeerId, neighbour: PeerId) -> None:
        """Open a *detour*: a circuit to ``peer`` through a ``neighbour`` that is directly connected to both sides.

        It needs no reservation, and replaces any other circuit to ``peer``. Raises PeerUnreachable.
        """

    def allow_detours(self, is_member: Callable[[PeerId], bool]) -> None:
        """Relay detours between the peers that ``is_member`` selects, and accept detours through them."""

    async def answers_at(self, peer: PeerId, address: str) -> None:
        """Check with a probe dial that ``peer`` answers at ``address``. Raises PeerUnreachable if it does not.

        If ``peer`` is our own id, only another process with our key counts as an answer.
        """

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        """Hold a reservation at the connected peer ``relay`` until cancelled. Calls ``held`` once it is granted.

        Raises CallRefused if the relay declines, or another TransportError if it disconnects or is not a relay.
        """

    def offer_relay(self, offered: bool) -> None:
        """Start or stop relaying for peers that cannot be dialled. Has no effect if relaying is disabled."""

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        """Open a stream to a connected peer without waiting for its reply. Raises PeerUnreachable or StreamBroken."""

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:
        """Register ``handler`` for inbound streams of ``protocol``. Each protocol may be registered once."""

    async def disconnect(self, peer: PeerId, reason: str) -> None:
        """Close every connection to ``peer``, if there is any."""

    def traffic(self) -> Traffic:
        """Return counters for status and metrics."""
