"""The relay side of circuit relay v2 ("hop"), which forwards connections to peers that cannot be dialled.

Circuits are encrypted end to end, so the relay learns only the two peer ids. It never dials: the target must
be connected, and hold a reservation unless both ends are members. A reservation ends with its connection, or
when its stream is reset. Keeping that stream open stops both sides from treating the connection as idle.
"""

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
from gossamer.p2p.libp2p.protocols.delimited import send
from gossamer.p2p.libp2p.relay.messages import (
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    HopMessage,
    Limit,
    Reservation,
    Status,
    StopMessage,
    peer_in_message,
    receive,
    status_name,
)
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.transport import PeerId, Transport

COPY_BYTES_MAX = 64 << 10

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayConfig:
    bytes_per_s_max: float
    """Rate limit for all relayed traffic together, with each byte counted once."""
    wall_time_s: Callable[[], float]


class RelayService:
    def __init__(self, transport: Transport, config: RelayConfig, *, limits: Limits) -> None:
        self.offered = False
        """True if reservations are accepted. Only set this when other peers can dial this node."""
        self.is_member: Callable[[PeerId], bool] = lambda peer: False
        self.bytes_relayed = 0
        self._transport = transport
        self._limits = limits
        self._limiter = RateLimiter(config.bytes_per_s_max)
        self._wall_time_s = config.wall_time_s
        self._reserved_until_s: dict[PeerId, float] = {}
        self._circuits: Counter[PeerId] = Counter()
        """Number of circuits per peer, as source or target."""

    @property
    def circuits(self) -> int:
        return self._circuits.total() // 2

    def reserved(self) -> list[PeerId]:
        now_s, connected = trio.current_time(), self._transport.peers()
        return [
            peer for peer, until_s in self._reserved_until_s.items() if now_s < until_s and peer in connected
        ]

    def serve(self) -> None:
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

    async def _reserve(self, peer: PeerId, stream: FlowStream) -> None:
        if not self.offered or self._transport.relay_of(peer) is not None:
            return await self._send_status(stream, Status.PERMISSION_DENIED)
        holders = self.reserved()
        self._reserved_until_s = {holder: self._reserved_until_s[holder] for holder in holders}
        if peer not in holders and len(holders) >= self._limits.relay_reservations_max:
            return await self._send_status(stream, Status.RESERVATION_REFUSED)
        until_s = trio.current_time() + self._limits.relay_reservation_s
        self._reserved_until_s[peer] = until_s
        reservation = Reservation(expire=int(self._wall_time_s() + self._limits.relay_reservation_s))
        await self._send_status(stream, Status.OK, reservation=reservation, limit=self._limit())
        # Keep the stream open until the peer closes it or sends more data. A reset cancels the reservation.
        with trio.move_on_at(until_s):
            try:
                await stream.receive_some(1)
            except trio.BrokenResourceError:
                if self._reserved_until_s.get(peer) == until_s:
                    del self._reserved_until_s[peer]
                raise

    async def _connect(self, source: PeerId, target: PeerId, stream: FlowStream) -> None:
        if self._transport.relay_of(source) is not None:
            return await self._send_status(stream, Status.PERMISSION_DENIED)
        is_detour = self.is_member(source) and self.is_member(target) and source != target
        if not (target in self.reserved() or (is_detour and self._transport.relay_of(target) is None)):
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

    async def _open_stop_stream(self, source: PeerId, target: PeerId) -> FlowStream:
        """Ask ``target`` to accept a circuit from ``source``, and return the stream to it."""
        target_stream = await self._transport.open_stream(target, STOP_PROTOCOL)
        with target_stream.reset_on_error("no circuit"):
            request = StopMessage(type=StopMessage.CONNECT, limit=self._limit())
            request.peer.id = id_bytes(source)
            await send(target_stream, request)
            answer = await receive(target_stream, StopMessage)
            if answer.type != StopMessage.STATUS or answer.status != Status.OK:
                raise TransportError(f"{target} refused: {status_name(answer.status)}")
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
                    await self._limiter.acquire(len(data))
                    await sink.send_all(data)
                    if not remaining:
                        return nursery.cancel_scope.cancel()
                await sink.send_eof()
            except trio.BrokenResourceError, trio.ClosedResourceError:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, source_stream, target_stream)
            nursery.start_soon(copy, target_stream, source_stream)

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
