"""Push-sum averaging (Kempe, Dobra, Gehrke 2003; SGP, Assran et al., arXiv 1811.10792) on a directed graph.

Each member holds a mass: values x and a weight w that starts at 1. Each round it splits the mass equally
between itself and its out-neighbours. Total mass is conserved, so on any strongly connected graph x/w
converges to the mean of the initial values. Losing a message loses mass and changes the limit.
"""

from __future__ import annotations

import trio

from benchmarks.mixing.lockstep import Member, MemberContext, MixingMessage, Received, Vector, unpack
from gossamer.netsim.world.topology import Topology


class Parcel(MixingMessage, frozen=True, kw_only=True):
    """A share of a member's mass. ``round`` is when it was split off, which may be before it is sent."""

    round: int
    values: bytes
    weight: float


class PushSum(Member):
    """Push-sum on a lossy network.

    With ``keep``, the sender retransmits a parcel every round until it is acknowledged and makes no new
    parcel for that neighbour meanwhile. The receiver ignores duplicates. Without ``keep``, lost mass is gone.
    """

    requests = Parcel

    def __init__(self, seat: MemberContext, values: Vector, *, topology: Topology, keep: bool) -> None:
        super().__init__(seat, values)
        self._neighbours = topology.neighbours(seat.index)
        self._keep = keep
        self._weight = 1.0
        self._unconfirmed: dict[int, tuple[int, Vector, float]] = {}
        self._taken: dict[int, int] = {}
        """The round of the last parcel accepted from each sender."""
        self._inbox: list[tuple[int, Vector, float]] = []

    @property
    def estimate(self) -> Vector:
        return self.values / self._weight

    def begin(self, round_number: int) -> None:
        """Split off a share for each neighbour that has acknowledged the previous one."""
        super().begin(round_number)
        free = [other for other in self._neighbours if other not in self._unconfirmed]
        parts = len(free) + 1
        self.values, self._weight = self.values / parts, self._weight / parts
        for other in free:
            self._unconfirmed[other] = (round_number, self.values, self._weight)

    async def communicate(self) -> None:
        """Send every unacknowledged parcel."""
        async with trio.open_nursery() as nursery:
            for other in sorted(self._unconfirmed):
                nursery.start_soon(self._send, other)

    async def answer(self, sender: int, request: Parcel) -> Received:
        """Accept a parcel unless it is a duplicate."""
        if request.round > self._taken.get(sender, -1):
            self._taken[sender] = request.round
            self._inbox.append((sender, unpack(request.values), request.weight))
        return Received()

    def end(self) -> None:
        """Add the received parcels to the local mass, in sender order."""
        for _, values, weight in sorted(self._inbox, key=lambda parcel: parcel[0]):
            self.values, self._weight = self.values + values, self._weight + weight
        self._inbox.clear()
        if not self._keep:
            self._unconfirmed.clear()

    async def _send(self, other: int) -> None:
        made, values, weight = self._unconfirmed[other]
        parcel = Parcel(round=made, values=self.context.pack(values), weight=weight)
        if await self.context.call(other, parcel, Received):
            del self._unconfirmed[other]
