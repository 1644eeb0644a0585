"""The part of a transport that is about relays, in a network where every connection is direct."""

from __future__ import annotations

from collections.abc import Callable

import trio

from gossamer.common.errors import ProtocolUnsupported
from gossamer.p2p.transport import PeerId


class Unrelayed:
    """Implements what Transport says of relays."""

    def relay_of(self, peer: PeerId) -> PeerId | None:
        """Nobody."""

    def relays(self) -> frozenset[PeerId]:
        """Nobody."""
        return frozenset()

    async def portion(self, peer: PeerId) -> int | None:
        """Any: no connection is cut because of what it has carried."""

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        """Raises ProtocolUnsupported."""
        await trio.lowlevel.checkpoint()
        raise ProtocolUnsupported(f"{relay} carries no connections")

    def offer_relay(self, offered: bool) -> None:
        """Whatever is offered, nobody asks for it."""
