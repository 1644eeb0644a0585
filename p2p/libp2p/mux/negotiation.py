"""Negotiates yamux after the Noise handshake. Either side may still reject the connection at this point."""

import contextlib

from gossamer.common.errors import NotAllowed, StreamBroken
from gossamer.p2p.libp2p.security.noise_stream import NoiseStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.transport import PeerId

YAMUX_PROTOCOL = "/yamux/1.0.0"


async def accept_multiplexer(secure: NoiseStream) -> bool:
    """Accept yamux. Returns False if the dialler disconnects, as a probe dial does; raises GossamerError otherwise."""
    with contextlib.suppress(StreamBroken):
        await multistream.answer(secure, {YAMUX_PROTOCOL})
        return True
    return False


async def select_multiplexer(secure: NoiseStream, local: PeerId) -> None:
    """Propose yamux. Raises NotAllowed if the peer disconnects now that it knows our id, ``local``."""
    try:
        await multistream.select(secure, YAMUX_PROTOCOL)
    except StreamBroken as error:
        raise NotAllowed(
            f"it disconnected after learning this node's id; if it has an allow-list, {local} is not on it"
        ) from error
