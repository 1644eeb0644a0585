"""Connects two members through a common neighbour if they have no direct path, or only a poor one.

A *detour* is a circuit that needs no reservation. It is encrypted end to end like any other, so the neighbour can only
delay or cut it. Detours are opened when a peer is needed, and give way to a direct connection if one succeeds later.
"""

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.p2p.transport import PeerId

TRIED_MAX = 8
"""The neighbours that one search tries. Each that is not connected to the peer costs a round trip."""
RETRY_S_MIN, RETRY_S_MAX = 2.0, 120.0
"""The pause between searches for a better path to a connected peer. It doubles with each search."""
FASTER_FACTOR = 2.0
"""A detour moves to a neighbour whose uplink is this many times as fast."""

log = structlog.get_logger()


@dataclass(slots=True)
class _Route:
    lock: trio.Lock = field(default_factory=trio.Lock)
    avoided: set[PeerId] = field(default_factory=set)
    """The neighbours through which transfers were too slow."""
    pause_s: float = RETRY_S_MIN
    retry_at_s: float = -math.inf


class Detours:
    """``neighbours()`` returns the connected peers that have completed the handshake."""

    def __init__(self, swarm: Swarm, neighbours: Callable[[], frozenset[PeerId]]) -> None:
        self._swarm = swarm
        self._transport = swarm.transport
        self._neighbours = neighbours
        self._routes: dict[PeerId, _Route] = {}

    def allow(self) -> None:
        """Begin to relay and accept the detours of other members."""
        is_blocked = self._swarm.reputation.is_blocked
        self._transport.allow_detours(lambda peer: peer in self._neighbours() and not is_blocked(peer))

    async def connect(self, peer: PeerId) -> None:
        """Try to open a detour to a live member, unless it is connected by then."""
        if self._swarm.members.state(peer, trio.current_time()) != "alive":
            return
        async with (route := self._route(peer)).lock:
            if peer not in self._transport.peers():
                await self._search(peer, self._candidates(peer, route))

    async def improve(self, peer: PeerId) -> None:
        """Replace a circuit to ``peer`` through a public relay or a slow neighbour, if there is a better one."""
        if self._transport.relay_of(peer) is None:
            return
        async with (route := self._route(peer)).lock:
            relay, now_s = self._transport.relay_of(peer), trio.current_time()
            if relay is None or now_s < route.retry_at_s:
                return
            if better := self._better_than(relay, peer, route):
                route.retry_at_s, route.pause_s = now_s + route.pause_s, min(2 * route.pause_s, RETRY_S_MAX)
                await self._search(peer, better)

    def avoid_current(self, peer: PeerId) -> None:
        """Note that a transfer from ``peer`` was too slow. If it was relayed, the relay may be to blame."""
        if (relay := self._transport.relay_of(peer)) is not None:
            route = self._route(peer)
            route.avoided = {relay} | (route.avoided if len(route.avoided) < TRIED_MAX else set())

    def _route(self, peer: PeerId) -> _Route:
        if peer not in self._routes and len(self._routes) >= self._swarm.limits.members_max:
            del self._routes[next(iter(self._routes))]
        return self._routes.setdefault(peer, _Route())

    def _better_than(self, relay: PeerId, peer: PeerId, route: _Route) -> list[PeerId]:
        candidates = [each for each in self._candidates(peer, route) if each not in route.avoided]
        if relay in route.avoided or relay not in self._neighbours():
            return candidates
        if peer < self._swarm.local:
            return []  # Otherwise both ends would move the detour.
        interval_s = self._swarm.merge_interval_s
        return [each for each in candidates if 0 < FASTER_FACTOR * interval_s(each) < interval_s(relay)]

    def _candidates(self, peer: PeerId, route: _Route) -> list[PeerId]:
        direct = [each for each in self._neighbours() - {peer} if self._transport.relay_of(each) is None]
        return sorted(self._swarm.fastest_first(direct), key=lambda each: each in route.avoided)

    async def _search(self, peer: PeerId, candidates: list[PeerId]) -> None:
        for neighbour in candidates[:TRIED_MAX]:
            with contextlib.suppress(PeerUnreachable):
                await self._transport.connect_through(peer, neighbour)
                log.info("connected through a neighbour", peer=peer, neighbour=neighbour)
                return
