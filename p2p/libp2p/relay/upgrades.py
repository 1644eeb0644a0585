"""Upgrades a limited circuit to a direct connection as soon as the circuit is accepted.

This happens inside the transport, so it also works for a newcomer that is still fetching the spec or the base
model. As DCUtR specifies, the peer that accepted the circuit initiates. It punches a hole and at the same
time dials the other peer's announced addresses, in case that peer has an open port.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

import trio

from gossamer.common.errors import GossamerError
from gossamer.p2p.libp2p.connections import ConnectionTable
from gossamer.p2p.libp2p.protocols.identify import Identify
from gossamer.p2p.libp2p.relay.hole_punching import ADDRESSES_MAX, RETRY_S, HolePuncher, is_public_address
from gossamer.p2p.transport import PeerId, PeerInfo

PAUSES_S = (1.0, 2.0, RETRY_S)
"""Pauses between attempts; the last repeats. The short ones cover a circuit that closed during the exchange."""
POLL_S = 0.25


class CircuitUpgrader:
    """Upgrades the limited circuits of one transport. ``dial`` opens another connection or raises PeerUnreachable."""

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
