"""Looks: connections that are made to see whether a peer answers at an address, and end then.

Owns them, and what follows where that peer is this node itself: its own process does not count, and another one with
the same key is a copy.
"""

from __future__ import annotations

import contextlib

import trio

from gossamer.common.errors import GossamerError, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.libp2p.mux.negotiation import YAMUX_PROTOCOL
from gossamer.p2p.libp2p.security.noise_handshake import NoiseHandshake
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.transport import PeerId


class Looks:
    """The looks of the node whose id is ``own``."""

    def __init__(
        self, own: PeerId, handshake: NoiseHandshake, gater: ConnectionGater, *, limits: Limits, meter: Meter
    ) -> None:
        self.own = own
        self._handshake = handshake
        self._gater = gater
        self._limits = limits
        self._meter = meter
        self._visits_itself = 0
        """Connections under way to addresses that may be our own."""
        self._met_itself = False

    async def answers_at(self, peer: PeerId, address: str) -> None:
        """As of Transport. Raises PeerUnreachable."""
        host, port = host_and_port(address)
        visit = self._visit_itself if peer == self.own else self._handshake.dial
        try:
            with trio.fail_after(self._limits.dial_timeout_s):
                socket = MeteredStream(await trio.open_tcp_stream(host, port), self._meter)
                try:
                    await visit(socket, peer)
                finally:
                    await trio.aclose_forcefully(socket)
        except (OSError, GossamerError, trio.TooSlowError) as error:
            raise PeerUnreachable(f"{address}: {str(error) or 'no answer in time'}") from error

    async def _visit_itself(self, socket: trio.abc.Stream, own: PeerId) -> None:
        """Raises PeerUnreachable where it is this very process that answers, and has met its own key meanwhile."""
        self._visits_itself += 1
        self._met_itself = False
        try:
            carrier = await self._handshake.dial(socket, own)
            # Whoever answers says something, or hangs up, only once it knows who has dialled.
            with contextlib.suppress(GossamerError):
                await multistream.select(carrier, YAMUX_PROTOCOL)
        finally:
            self._visits_itself -= 1
        if self._met_itself:
            raise PeerUnreachable("that is this node itself")

    def meet_own_key(self, origin: str) -> None:
        """Who has dialled proves our own key: this process, where it is on its way to itself, or a copy of it."""
        if self._visits_itself:
            self._met_itself = True
        else:
            self._gater.refuse(
                "own-key", f"who dialled from {origin} has this node's own key, as a copied home has"
            )
