"""Relayed connections: through another member's links, or through a public relay that limits each circuit."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

import trio

from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.links import FRAME_OVERHEAD_BYTES, AccessLinks
from gossamer.p2p.libp2p.circuit_limits import CircuitBudget
from gossamer.p2p.transport import PeerId

PUBLIC_RELAY = PeerId("public-relay")
RENEWAL_ROUND_TRIPS = 3
"""The time to open another circuit: the request to the relay, the handshake, and the choice of a multiplexer."""


class Route(Enum):
    """The best way in which two hosts can connect, from better to worse."""

    DIRECT = "direct"
    MEMBER_RELAY = "member-relay"
    """Through any running host that has direct routes to both."""
    PUBLIC_RELAY = "public-relay"
    BLOCKED = "blocked"
    """There is no path, so a dial times out."""


class RelayLimit(NamedTuple):
    data: int
    duration: int


PUBLIC_LIMIT = RelayLimit(data=128 << 10, duration=120)
"""The default of go-libp2p and js-libp2p, in bytes and seconds."""


@dataclass(frozen=True, slots=True)
class MemberCircuit:
    """A connection whose frames also cross the downlink and the uplink of the member that relays it."""

    relay: PeerId
    links: AccessLinks

    def forward(self, flow: object, size: int, arrived: Callable[..., None], *args: Any) -> None:
        self.links.down.transmit(flow, size, self.links.up.transmit, flow, size, arrived, *args)


@dataclass(slots=True, eq=False)
class _LimitedCircuit:
    ends_s: float
    budget: CircuitBudget = field(default_factory=lambda: CircuitBudget(PUBLIC_LIMIT))
    bytes_left: int = PUBLIC_LIMIT.data
    is_renewing: bool = False


class PublicCircuits:
    """The successive circuits of a connection through a public relay, whose own bandwidth is ample.

    A circuit is replaced near its limit. A stream stays on the circuit that it was opened on, and ends with it.
    """

    relay = PUBLIC_RELAY

    def __init__(
        self, clock: SimClock, round_trip_s: float, open_streams: Callable[[], Collection[int]]
    ) -> None:
        self._clock = clock
        self._renewal_s = RENEWAL_ROUND_TRIPS * round_trip_s
        self._open_streams = open_streams
        self._circuit_of: dict[int, _LimitedCircuit] = {}
        self._renewed = trio.lowlevel.ParkingLot()
        self._renew()

    def carries(self, stream_id: int, size: int) -> bool:
        """Charge a frame of ``size`` bytes to the circuit of its stream. Return False if the relay has closed that."""
        if self._clock.current_time() >= self._newest.ends_s:
            self._renew()  # An idle connection would have been renewed in the meantime.
        circuit = self._circuit_of.setdefault(stream_id, self._newest)
        circuit.budget.use(size + FRAME_OVERHEAD_BYTES)
        circuit.bytes_left -= size + FRAME_OVERHEAD_BYTES
        self._renew_if_due()
        return circuit.bytes_left >= 0 and self._clock.current_time() < circuit.ends_s

    async def request_size(self) -> int | None:
        """See ``Transport.request_size``."""
        while self._renew_if_due():
            await self._renewed.park()
        return self._newest.budget.request_size

    def _renew_if_due(self) -> bool:
        """Return whether the newest circuit is being replaced."""
        if self._newest.budget.nearly_exhausted and not self._newest.is_renewing:
            self._newest.is_renewing = True
            self._clock.at(self._clock.current_time() + self._renewal_s, self._renew)
        return self._newest.is_renewing

    def _renew(self) -> None:
        self._newest = _LimitedCircuit(self._clock.current_time() + PUBLIC_LIMIT.duration)
        in_use = self._open_streams()
        self._circuit_of = {stream: each for stream, each in self._circuit_of.items() if stream in in_use}
        self._renewed.unpark_all()


Circuit = MemberCircuit | PublicCircuits
