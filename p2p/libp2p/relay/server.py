"""The relay side of circuit relay v2 ("hop"), which forwards connections to peers that cannot be dialled.

Circuits are encrypted end to end, so the relay learns only the two peer ids. It never dials: the target must
be connected and hold a reservation.

``Limits`` bounds the number and duration of reservations, the number of circuits in total and per peer, and
the bytes and duration of each circuit. One rate limit covers all relayed traffic. A reservation ends with its
connection, or when its stream is reset. Keeping that stream open stops both sides from treating the
connection as idle.

py-libp2p's relay is not used because it omits the length prefix and does not interoperate with other
implementations.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from gossamer.common.errors import GossamerError, MalformedMessage, StreamBroken, TransportError
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Limit,
    Reservation,
    Status,
    StopMessage,
    peer_id_bytes,
    peer_in_message,
    receive,
    send,
    status_name,
)
from gossamer.p2p.transport import PeerId, Transport

COPY_BYTES_MAX = 64 << 10

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayConfig:
    """The settings of a node's relay service."""

    bytes_per_s_max: float
    """Rate limit for all relayed traffic together, with each byte counted once."""
    wall_time_s: Callable[[], float]
    """The wall clock used for the expiry time in a reservation."""


class RelayService:
    """The relay service of one transport."""

    def __init__(self, transport: Transport, terms: RelayConfig, *, limits: Limits) -> None:
        self.offered = False
        """True if reservations are accepted. Only set this when other peers can dial this node."""
        self.bytes_relayed = 0
        self._transport = transport
        self._limits = limits
        self._pacer = RateLimiter(terms.bytes_per_s_max)
        self._wall_time_s = terms.wall_time_s
        self._reserved_until_s: dict[PeerId, float] = {}
        self._circuits: Counter[PeerId] = Counter()
        """Number of circuits per peer, as source or target."""

    @property
    def circuits(self) -> int:
        """The number of open circuits."""
        return self._circuits.total() // 2

    def reserved(self) -> list[PeerId]:
        """Return the connected peers that hold an unexpired reservation."""
        now_s, connected = trio.current_time(), self._transport.peers()
        return [
            peer for peer, until_s in self._reserved_until_s.items() if now_s < until_s and peer in connected
        ]

    def serve(self) -> None:
        """Start serving the hop protocol."""
        self._transport.serve(HOP_PROTOCOL, self._answer)

    async def _answer(self, peer: PeerId, stream: FlowStream) -> None:
        with trio.fail_after(self._limits.stream_timeout_s):
            try:
                request = await receive(stream, HopMessage)
            except MalformedMessage:
                await self._send_status(stream, Status.MALFORMED_MESSAGE)
                raise
        match request.type:
            case HopMessage.RESERVE:
                await self._reserve(peer, stream)
            case HopMessage.CONNECT:
                await self._connect(peer, peer_in_message(request), stream)
            case _:
                await self._send_status(stream, Status.UNEXPECTED_MESSAGE)

    # --- reservations ---------------------------------------------------------------------------------------

    async def _reserve(self, peer: PeerId, stream: FlowStream) -> None:
        if not self.offered or self._transport.relay_of(peer) is not None:
            return await self._send_status(stream, Status.PERMISSION_DENIED)
        holders = self.reserved()
        self._reserved_until_s = {holder: self._reserved_until_s[holder] for holder in holders}
        if peer not in holders and len(holders) >= self._limits.relay_reservations_max:
            return await self._send_status(stream, Status.RESERVATION_REFUSED)
        until_s = trio.current_time() + self._limits.relay_reservation_s
        self._reserved_until_s[peer] = until_s
        await self._send_status(
            stream,
            Status.OK,
            reservation=Reservation(expire=int(self._wall_time_s() + self._limits.relay_reservation_s)),
            limit=self._limit(),
        )
        # Keep the stream open until the peer closes it or sends more data. A reset cancels the reservation.
        with trio.move_on_at(until_s):
            try:
                await stream.receive_some(1)
            except trio.BrokenResourceError:
                if self._reserved_until_s.get(peer) == until_s:
                    del self._reserved_until_s[peer]
                raise
        return None

    # --- circuits -------------------------------------------------------------------------------------------

    async def _connect(self, source: PeerId, target: PeerId, stream: FlowStream) -> None:
        if self._transport.relay_of(source) is not None:
            return await self._send_status(stream, Status.PERMISSION_DENIED)
        if target not in self.reserved():
            return await self._send_status(stream, Status.NO_RESERVATION)
        busiest = max(self._circuits[source], self._circuits[target])
        if (
            self.circuits >= self._limits.relay_circuits_max
            or busiest >= self._limits.relay_circuits_per_peer_max
        ):
            return await self._send_status(stream, Status.RESOURCE_LIMIT_EXCEEDED)
        self._circuits.update((source, target))
        try:
            await self._run_circuit(source, target, stream)
        finally:
            self._circuits.subtract((source, target))
            self._circuits += Counter()  # drops the zeros
        return None

    async def _run_circuit(self, source: PeerId, target: PeerId, stream: FlowStream) -> None:
        try:
            with trio.fail_after(self._limits.stream_timeout_s):
                target_stream = await self._open_stop_stream(source, target)
        except (GossamerError, trio.TooSlowError) as error:
            _log.debug("no circuit from %s to %s: %s", source, target, error)
            return await self._send_status(stream, Status.CONNECTION_FAILED)
        try:
            await self._send_status(stream, Status.OK, limit=self._limit())
            with trio.move_on_after(self._limits.relay_circuit_s_max):
                await self._splice(stream, target_stream)
        finally:
            target_stream.reset("the circuit is over")
        return None

    async def _open_stop_stream(self, source: PeerId, target: PeerId) -> FlowStream:
        """Ask ``target`` to accept a circuit from ``source``, and return the stream to it."""
        target_stream = await self._transport.open_stream(target, STOP_PROTOCOL)
        agreed = False
        try:
            request = StopMessage(type=StopMessage.CONNECT, limit=self._limit())
            request.peer.id = peer_id_bytes(source)
            await send(target_stream, request)
            answer = await receive(target_stream, StopMessage)
            if answer.type != StopMessage.STATUS or answer.status != Status.OK:
                raise TransportError(f"{target} refused: {status_name(answer.status)}")
            agreed = True
        finally:
            if not agreed:
                target_stream.reset("no circuit")
        return target_stream

    async def _splice(self, source_stream: FlowStream, target_stream: FlowStream) -> None:
        """Copy data both ways until both directions end, one breaks, or the data limit is reached."""
        remaining = self._limits.relay_circuit_bytes_max

        async def copy(source: FlowStream, sink: FlowStream) -> None:
            nonlocal remaining
            try:
                while data := await source.receive_some(COPY_BYTES_MAX):
                    data = data[:remaining]
                    remaining -= len(data)
                    self.bytes_relayed += len(data)
                    await self._pacer.acquire(len(data))
                    await sink.send_all(data)
                    if not remaining:
                        return nursery.cancel_scope.cancel()
                await sink.send_eof()
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                nursery.cancel_scope.cancel()
            return None

        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, source_stream, target_stream)
            nursery.start_soon(copy, target_stream, source_stream)

    # --- replies --------------------------------------------------------------------------------------------

    def _limit(self) -> Any:
        return Limit(
            duration=int(self._limits.relay_circuit_s_max), data=self._limits.relay_circuit_bytes_max
        )

    async def _send_status(self, stream: FlowStream, status: Any, **fields: Any) -> None:
        with trio.fail_after(self._limits.stream_timeout_s):
            try:
                await send(stream, HopMessage(type=HopMessage.STATUS, status=status, **fields))
            except StreamBroken as error:
                _log.debug("a relay client disconnected before the reply: %s", error)
