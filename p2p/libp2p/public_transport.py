"""Connections to peers of libp2p that are no nodes of Gossamer: nodes of its public hash table.

Owns a transport of its own for them, so that no part of a node takes them for members, and they never see more of it
than identify and ping. It only dials, and is there for as long as there is something to ask.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.tcp.metered import Meter
from gossamer.p2p.libp2p.transport import Libp2pTransport, public_transport


@contextlib.asynccontextmanager
async def open_abroad(identity: Identity, *, meter: Meter | None = None) -> AsyncIterator[Libp2pTransport]:
    """A ``public_transport`` for the length of the block; ``meter`` counts its traffic."""
    async with open_service_nursery() as nursery:
        transport = public_transport(identity, DEFAULT_LIMITS, nursery, meter)
        try:
            yield transport
        finally:
            with trio.CancelScope(shield=True):
                await transport.aclose()
