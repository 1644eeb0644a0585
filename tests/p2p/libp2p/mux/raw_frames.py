"""Drives a yamux session with raw frames."""

import trio
import trio.testing

from gossamer.common.limits import Limits
from gossamer.p2p.libp2p.mux.yamux import (
    DATA,
    HEADER,
    PING,
    YamuxSession,
)

LIMITS = Limits(
    peer_silence_s=12, stream_timeout_s=15, receive_window_bytes=512 << 10, streams_per_peer_max=4
)


class Wire:
    """The remote end of a session, driven with raw frames."""

    def __init__(self, nursery: trio.Nursery, *, admitted: int = 4) -> None:
        self.stream, carrier = trio.testing.memory_stream_pair()
        self._left = admitted
        self.session = YamuxSession(carrier, initiator=False, limits=LIMITS, admit=self._admit)
        nursery.start_soon(self.session.run)

    def _admit(self) -> bool:
        self._left -= 1
        return self._left >= 0

    async def send(self, kind: int, flags: int, stream_id: int, value: int, payload: bytes = b"") -> None:
        await self.stream.send_all(HEADER.pack(0, kind, flags, stream_id, value) + payload)

    async def receive(self) -> tuple[int, int, int, int]:
        """Return the header of the next frame that is not a ping, and discard its payload."""
        while True:
            header = b""
            while len(header) < HEADER.size:
                header += await self.stream.receive_some(HEADER.size - len(header))
            _, kind, flags, stream_id, value = HEADER.unpack(header)
            left = value if kind == DATA else 0
            while left:
                left -= len(await self.stream.receive_some(left))
            if kind != PING:
                return kind, flags, stream_id, value

    async def ended(self) -> str:
        await self.session.closed.wait()
        return self.session.reason
