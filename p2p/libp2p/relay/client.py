"""Being reached, and reaching others, through relays: the client's side of circuit relay v2.

Owns the addresses that lead through a relay, the reservations this peer holds, and both ends of a circuit until it is a
stream like any other; what is then spoken on it (encryption, streams) is the transport's. Never chooses a relay.

A circuit is only taken from a relay that was asked for it, and only once the peer at its other end has proved the id
that the relay has named: a relay can refuse and delay, and cannot pretend.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import trio

from gossamer.common.errors import CallRefused, PeerUnreachable, StreamBroken
from gossamer.common.limits import Limits
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.circuit_limits import CircuitStream
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Status,
    StopMessage,
    named_peer,
    naming,
    receive,
    send,
    status_name,
)
from gossamer.p2p.transport import PeerDown, PeerId, Transport

CIRCUIT = "p2p-circuit"
RENEWED_AFTER = 0.5
"""Of a reservation's time: there is as much left to try again elsewhere."""


def split_circuit(address: str) -> tuple[str, PeerId] | None:
    """The relay's own address and its id, of ``ADDRESS/p2p/RELAY/p2p-circuit``; None for any other address."""
    relay_address, _, rest = address.partition("/p2p/")
    match rest.split("/"):
        case [relay, last] if last == CIRCUIT:
            return relay_address, PeerId(relay)
    return None


def circuit_address(relay_address: str, relay: PeerId) -> str:
    """Where a peer is reached that holds a reservation at ``relay``, which is itself at ``relay_address``."""
    return f"{relay_address}/p2p/{relay}/{CIRCUIT}"


class Circuits:
    """The circuits of one transport that end here; ``take`` makes a connection of an inbound one and runs it.

    ``take`` is given the stream, the peer that has to be at its other end, and the relay.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        limits: Limits,
        take: Callable[[CircuitStream, PeerId, PeerId], Awaitable[None]],
    ) -> None:
        self._transport = transport
        self._limits = limits
        self.take = take
        self.held: dict[PeerId, Any] = {}
        """Relays at which this peer holds a reservation, and the limit of each connection through them."""

    def serve(self) -> None:
        """Take circuits from relays at which this peer holds a reservation."""
        self._transport.serve(STOP_PROTOCOL, self._accept)

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        """Be reachable through ``relay``, a connected peer, until this fails or is cancelled; ``held`` once it is so.

        Raises CallRefused where the relay declines, PeerUnreachable or StreamBroken where it is gone.
        """
        stream, self.held[relay] = await self._reserve(relay)
        held()
        try:
            while True:
                # What the relay says of its expiry is by its own clock, which may be hours off: all are renewed alike.
                with trio.move_on_after(RENEWED_AFTER * self._limits.relay_reservation_s):
                    try:
                        await stream.receive_some(1)
                        # A relay that ends the stream keeps the reservation all the same, as most of them do.
                        await self._until_gone(relay)
                    except trio.BrokenResourceError as error:
                        raise StreamBroken(f"{relay} does not relay any more: {error}") from error
                before = stream
                stream, self.held[relay] = await self._reserve(relay)
                await before.send_eof()
                before.close()
        finally:
            self.held.pop(relay, None)
            stream.reset("not needed any more")

    async def _until_gone(self, relay: PeerId) -> NoReturn:
        """Raise BrokenResourceError once ``relay`` was not connected for a moment: it forgets reservations then."""
        with self._transport.peer_events() as events:
            if relay in self._transport.peers():
                async for event in events:
                    if event.peer == relay and isinstance(event, PeerDown):
                        raise trio.BrokenResourceError(event.reason)
        raise trio.BrokenResourceError("the connection is gone")

    async def _reserve(self, relay: PeerId) -> tuple[FlowStream, Any]:
        """The stream that a new reservation hangs on, and the limit that comes with it."""
        stream = await self._transport.open_stream(relay, HOP_PROTOCOL)
        granted = False
        try:
            await send(stream, HopMessage(type=HopMessage.RESERVE))
            answer = await self._answer_of(relay, stream)
            granted = True
        finally:
            if not granted:
                stream.reset("no reservation")
        return stream, answer.limit

    async def open(self, relay: PeerId, target: PeerId) -> CircuitStream:
        """A circuit to ``target`` through ``relay``, a connected peer. Raises PeerUnreachable or StreamBroken."""
        stream = await self._transport.open_stream(relay, HOP_PROTOCOL)
        connected = False
        try:
            request = HopMessage(type=HopMessage.CONNECT)
            request.peer.id = naming(target)
            await send(stream, request)
            answer = await self._answer_of(relay, stream)
            connected = True
        except CallRefused as refused:
            raise PeerUnreachable(f"by way of {relay}: {refused.what}") from refused
        finally:
            if not connected:
                stream.reset("no circuit")
        return CircuitStream(stream, answer.limit)

    async def _answer_of(self, relay: PeerId, stream: FlowStream) -> Any:
        with trio.move_on_after(self._limits.stream_timeout_s) as patience:
            answer = await receive(stream, HopMessage)
        if patience.cancelled_caught:
            raise StreamBroken(f"{relay} did not answer within {self._limits.stream_timeout_s:g} s")
        if answer.type != HopMessage.STATUS or answer.status != Status.OK:
            raise CallRefused("relay", f"{relay} declines: {status_name(answer.status)}")
        return answer

    async def _accept(self, relay: PeerId, stream: FlowStream) -> None:
        with trio.fail_after(self._limits.stream_timeout_s):
            request = await receive(stream, StopMessage)
            if request.type != StopMessage.CONNECT or relay not in self.held:
                refusal = (
                    Status.PERMISSION_DENIED
                    if request.type == StopMessage.CONNECT
                    else Status.UNEXPECTED_MESSAGE
                )
                return await send(stream, StopMessage(type=StopMessage.STATUS, status=refusal))
            source = named_peer(request)
            await send(stream, StopMessage(type=StopMessage.STATUS, status=Status.OK))
        limit = request.limit if request.HasField("limit") else self.held.get(relay, request.limit)
        await self.take(CircuitStream(stream, limit), source, relay)
        return None
