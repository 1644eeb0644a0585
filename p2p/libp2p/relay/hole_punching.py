"""Direct connections between two peers that nobody can dial: DCUtR, over TCP.

Owns ``/libp2p/dcutr`` (https://github.com/libp2p/specs/blob/master/relay/DCUtR.md), both sides. The two are connected
through a relay, and by way of it agree on a moment at which each dials where the relay sees the other. The routers of
both then take what arrives for the answer to what has left. The port that this is dialled from has to be the one that
the relay sees, so it is shared with the connection to the relay.

Where that works a direct connection takes the place of the relayed one, as any other does; where not, nothing changes.
Bounds: ``TRIES_MAX`` attempts in one conversation, ``ADDRESSES_MAX`` addresses in each, which have to be on the
internet, and for one peer one failed conversation in ``AGAIN_S``.
"""

from __future__ import annotations

import contextlib
import ipaddress
import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from gossamer.common.errors import AddressError, GossamerError, MalformedMessage, StreamBroken, TransportError
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.connections import Connections
from gossamer.p2p.libp2p.protocols.binary_addresses import packed, unpacked
from gossamer.p2p.libp2p.protocols.delimited import receive, send
from gossamer.p2p.libp2p.relay.messages import HolePunch
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.port_reuse import End, dial_from
from gossamer.p2p.transport import PeerId, ProtocolName, Transport

DCUTR_PROTOCOL = ProtocolName("/libp2p/dcutr")
MESSAGE_BYTES_MAX = 4096
TRIES_MAX = 3
ADDRESSES_MAX = 2
"""Of those that a peer names: it may name anybody's."""
OPEN_S = 5.0
"""For both ends to get through: a packet that came too early is repeated after 1 s and 3 s."""
AGAIN_S = 60.0

_log = logging.getLogger(__name__)

Join = Callable[[trio.SocketStream, PeerId], Awaitable[None]]
"""Makes a connection of a socket, or raises GossamerError or OSError."""

OwnEnds = Callable[[PeerId], Awaitable[tuple[End | None, str | None]]]
"""Our end of the connection to a relay, and the address at which that relay sees it."""


class HolePuncher:
    """The hole punching of one transport.

    ``dial``: makes a connection of a socket as its dialler, ``answer``: as its listener. Somebody has to be each.
    """

    def __init__(
        self,
        transport: Transport,
        connections: Connections,
        limits: Limits,
        *,
        ends_at: OwnEnds,
        dial: Join,
        answer: Join,
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._ends_at = ends_at
        self._limits = limits
        self._dial = dial
        self._answer = answer
        self._not_before_s: dict[PeerId, float] = {}
        """When a peer may lead another conversation."""
        self._leading: dict[PeerId, trio.Event] = {}
        """Conversations that we lead; each event is set at the end."""
        connections.on_direct = self._forget

    def serve(self) -> None:
        """Take part where others begin."""
        self._transport.serve(DCUTR_PROTOCOL, self._follow)

    async def punch(self, peer: PeerId) -> bool:
        """Whether there is a direct connection to ``peer`` now, who has connected with us through a relay.

        Whoever has made the relayed connection leaves it to the other side to begin; if both have, the smaller id does.
        """
        also_dialled = self._transport.dialled(peer) is not None
        if not self._connections.called_through_relay(peer) or (
            also_dialled and self._transport.local.peer > peer
        ):
            return False
        if (under_way := self._leading.get(peer)) is not None:
            await under_way.wait()
            return self._is_direct(peer)
        self._leading[peer] = trio.Event()
        try:
            own, observed = await self._own_ends(peer)
            with contextlib.closing(await self._transport.open_stream(peer, DCUTR_PROTOCOL)) as stream:
                await stream.wait_agreed()  # Or the negotiation would count towards the round trip.
                for _ in range(TRIES_MAX):
                    if await self._lead(peer, stream, own, observed):
                        return True
        except (GossamerError, trio.BrokenResourceError) as error:
            _log.debug("no hole punched to %s: %s", peer, error)
        finally:
            self._leading.pop(peer).set()
        return False

    # --- the two sides ------------------------------------------------------------------------------------------

    async def _lead(self, peer: PeerId, stream: FlowStream, own: End, observed: str) -> bool:
        began_s = trio.current_time()
        await send(stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=[packed(observed)]))
        theirs = await self._addresses(stream)
        round_trip_s = trio.current_time() - began_s
        await send(stream, HolePunch(type=HolePunch.SYNC))
        await trio.sleep(round_trip_s / 2)
        return await self._meet(peer, own, theirs, self._answer)

    async def _follow(self, peer: PeerId, stream: FlowStream) -> None:
        both_lead = peer in self._leading and self._transport.local.peer < peer
        if self._transport.relay_of(peer) is None or both_lead:
            return
        own, observed = await self._own_ends(peer)
        for attempt in range(TRIES_MAX):
            theirs = await self._addresses(stream)
            if attempt == 0 and not self._may_lead(peer):
                return
            await send(stream, HolePunch(type=HolePunch.CONNECT, ObsAddrs=[packed(observed)]))
            if (await self._next(stream)).type != HolePunch.SYNC:
                raise MalformedMessage("a hole punch without its moment")
            if await self._meet(peer, own, theirs, self._dial):
                return

    async def _meet(self, peer: PeerId, own: End, theirs: Sequence[End], join: Join) -> bool:
        """Dial now, as the other side does, and be connected over the socket that comes of it."""
        socket = await dial_from(own, theirs, timeout_s=OPEN_S)
        if socket is not None:
            joined = False
            try:
                with trio.fail_after(self._limits.dial_timeout_s):
                    await join(socket, peer)
                joined = True
            except (GossamerError, OSError, trio.TooSlowError) as error:
                _log.debug("a hole to %s that leads nowhere: %s", peer, error)
            finally:
                if not joined:
                    await trio.aclose_forcefully(socket)
        return self._is_direct(peer)

    # --- parts --------------------------------------------------------------------------------------------------

    def _forget(self, peer: PeerId) -> None:
        """``peer`` is connected directly. If that connection ends, it may punch again at once."""
        self._not_before_s.pop(peer, None)

    def _is_direct(self, peer: PeerId) -> bool:
        return self._transport.relay_of(peer) is None and peer in self._transport.peers()

    def _may_lead(self, peer: PeerId) -> bool:
        now_s = trio.current_time()
        self._not_before_s = {each: at_s for each, at_s in self._not_before_s.items() if at_s > now_s}
        if peer in self._not_before_s:
            return False
        self._not_before_s[peer] = now_s + AGAIN_S
        return True

    async def _own_ends(self, peer: PeerId) -> tuple[End, str]:
        """Our end of the connection to the relay between us and ``peer``, and how the relay sees it."""
        relay = self._transport.relay_of(peer)
        own, observed = (None, None) if relay is None else await self._ends_at(relay)
        if own is None or observed is None or _end_of(observed) is None:
            raise TransportError(f"the relay {relay} does not see us on the internet")
        return own, observed

    async def _addresses(self, stream: FlowStream) -> list[End]:
        """Where the other side may be dialled."""
        said = await self._next(stream)
        if said.type != HolePunch.CONNECT:
            raise MalformedMessage("a hole punch that begins otherwise")
        ends = [_end_of(address) for address in unpacked(said.ObsAddrs, 8 * ADDRESSES_MAX)]
        return [end for end in dict.fromkeys(ends) if end is not None][:ADDRESSES_MAX]

    async def _next(self, stream: FlowStream) -> HolePunch:
        with trio.move_on_after(self._limits.stream_timeout_s):
            return await receive(stream, HolePunch, bytes_max=MESSAGE_BYTES_MAX)
        raise StreamBroken("no answer in time")


def is_internet_address(address: str) -> bool:
    """Whether ``address`` is a public IP address with a TCP port."""
    return _end_of(address) is not None


def _end_of(address: str) -> End | None:
    """Of a TCP address of the internet; None for any other."""
    try:
        host, port = host_and_port(address)
        ip = ipaddress.ip_address(host)
    except (AddressError, ValueError):
        return None
    return (host, port) if ip.is_global and not ip.is_multicast else None
