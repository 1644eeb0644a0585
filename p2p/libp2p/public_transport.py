"""A temporary dial-only transport for queries to libp2p's public DHT.

It is separate from the main transport so that DHT nodes are never mistaken for members and can only use
libp2p's own protocols, such as identify and ping.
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
async def open_public_transport(
    identity: Identity, *, meter: Meter | None = None
) -> AsyncIterator[Libp2pTransport]:
    """Open a ``public_transport`` for the duration of the block. ``meter`` counts its traffic."""
    async with open_service_nursery() as nursery:
        transport = public_transport(identity, DEFAULT_LIMITS, nursery, meter)
        try:
            yield transport
        finally:
            with trio.CancelScope(shield=True):
                await transport.aclose()
