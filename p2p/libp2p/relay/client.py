"""The client side of circuit relay v2: reservations, and opening and accepting circuits.

The caller chooses the relays, and the transport secures and multiplexes each circuit. An inbound circuit is
accepted only from a member or a relay at which we hold a reservation, and only if the remote peer proves the id
that the relay reported. A relay can therefore refuse or delay connections, but cannot impersonate a peer.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import trio

from gossamer.common.errors import CallRefused, PeerUnreachable, StreamBroken
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.circuit_limits import CircuitStream
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Status,
    StopMessage,
    peer_in_message,
    receive,
    status_name,
)
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.transport import PeerDown, PeerId, Transport

RENEW_AT_FRACTION = 0.5
"""A reservation is renewed after this fraction of its duration, which leaves time to find another relay."""


class RelayClient:
    """``on_circuit(stream, source, relay)`` runs each inbound circuit, and must check that the peer is ``source``."""

    def __init__(
        self,
        transport: Transport,
        *,
        limits: Limits,
        on_circuit: Callable[[CircuitStream, PeerId, PeerId], Awaitable[None]],
    ) -> None:
        self._transport = transport
        self._limits = limits
        self.on_circuit = on_circuit
        self.is_member: Callable[[PeerId], bool] = lambda peer: False
        self.held: dict[PeerId, Any] = {}
        """The relays at which we hold a reservation, with the limit that each applies to a circuit."""

    def serve(self) -> None:
        self._transport.serve(STOP_PROTOCOL, self._accept)

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        stream, self.held[relay] = await self._reserve(relay)
        held()
        try:
            while True:
                # The relay's expiry time uses its own clock, which may be hours off, so renew at a fixed interval.
                with trio.move_on_after(RENEW_AT_FRACTION * self._limits.relay_reservation_s):
                    try:
                        await stream.receive_some(1)
                        # Most relays close the stream but keep the reservation.
                        await self._raise_on_disconnect(relay)
                    except trio.BrokenResourceError as error:
                        raise StreamBroken(f"{relay} does not relay any more: {error}") from error
                previous = stream
                stream, self.held[relay] = await self._reserve(relay)
                await previous.send_eof()
                previous.close()
        finally:
            self.held.pop(relay, None)
            stream.reset("not needed any more")

    async def _raise_on_disconnect(self, relay: PeerId) -> NoReturn:
        """Raise BrokenResourceError when ``relay`` disconnects, however briefly, because it then drops reservations."""
        with self._transport.peer_events() as events:
            if relay in self._transport.peers():
                async for event in events:
                    if event.peer == relay and isinstance(event, PeerDown):
                        raise trio.BrokenResourceError(event.reason)
        raise trio.BrokenResourceError("the connection is gone")

    async def _reserve(self, relay: PeerId) -> tuple[FlowStream, Any]:
        """Make a reservation. Return its stream, which stays open, and the relay's circuit limit."""
        stream = await self._transport.open_stream(relay, HOP_PROTOCOL)
        with stream.reset_on_error("no reservation"):
            await send(stream, HopMessage(type=HopMessage.RESERVE))
            answer = await self._receive_status(relay, stream)
        return stream, answer.limit

    async def open(self, relay: PeerId, target: PeerId) -> CircuitStream:
        """Open a circuit to ``target`` through the connected peer ``relay``. Raises PeerUnreachable or StreamBroken."""
        stream = await self._transport.open_stream(relay, HOP_PROTOCOL)
        try:
            with stream.reset_on_error("no circuit"):
                request = HopMessage(type=HopMessage.CONNECT)
                request.peer.id = id_bytes(target)
                await send(stream, request)
                answer = await self._receive_status(relay, stream)
        except CallRefused as refused:
            raise PeerUnreachable(f"via {relay}: {refused.what}") from refused
        return CircuitStream(stream, answer.limit)

    async def _receive_status(self, relay: PeerId, stream: FlowStream) -> Any:
        with trio.move_on_after(self._limits.stream_timeout_s) as timeout:
            answer = await receive(stream, HopMessage)
        if timeout.cancelled_caught:
            raise StreamBroken(f"{relay} did not answer within {self._limits.stream_timeout_s:g} s")
        if answer.type != HopMessage.STATUS or answer.status != Status.OK:
            raise CallRefused("relay", f"{relay} refused: {status_name(answer.status)}")
        return answer

    async def _accept(self, relay: PeerId, stream: FlowStream) -> None:
        with trio.fail_after(self._limits.stream_timeout_s):
            request = await receive(stream, StopMessage)
            is_connect = request.type == StopMessage.CONNECT
            if not is_connect or not (relay in self.held or self.is_member(relay)):
                refusal = Status.PERMISSION_DENIED if is_connect else Status.UNEXPECTED_MESSAGE
                return await send(stream, StopMessage(type=StopMessage.STATUS, status=refusal))
            source = peer_in_message(request)
            await send(stream, StopMessage(type=StopMessage.STATUS, status=Status.OK))
        limit = request.limit if request.HasField("limit") else self.held.get(relay, request.limit)
        await self.on_circuit(CircuitStream(stream, limit), source, relay)
