"""Agreeing on yamux once a handshake is done, which is when either side may still change its mind."""

from __future__ import annotations

import contextlib

from gossamer.common.errors import NotAllowed, StreamBroken
from gossamer.p2p.libp2p.security.noise_stream import NoiseStream
from gossamer.p2p.streams import multistream
from gossamer.p2p.transport import PeerId

YAMUX_PROTOCOL = "/yamux/1.0.0"


async def agreed_on_multiplexer(carrier: NoiseStream) -> bool:
    """Raises GossamerError for anything but an agreement, or an end: who only looks whether we answer hangs up."""
    with contextlib.suppress(StreamBroken):
        await multistream.answer(carrier, {YAMUX_PROTOCOL})
        return True
    return False


async def select_multiplexer(carrier: NoiseStream, local: PeerId) -> None:
    """Propose it. Raises NotAllowed where the other hangs up now that it knows ``local``."""
    try:
        await multistream.select(carrier, YAMUX_PROTOCOL)
    except StreamBroken as error:
        raise NotAllowed(
            f"it hung up when it knew who dials; if it has an allow-list, {local} is not on it"
        ) from error
