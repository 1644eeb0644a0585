"""What a relay lets one connection carry before it cuts it: the limit in its messages, and how much of it is used.

Owns when a connection counts as worn, which is while there is still room for what is under way on it, and in which
portions to ask for much. Never makes or ends a connection (``connections``).
"""

from __future__ import annotations

import math
from typing import Any

import trio

from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream

WORN = 0.75
"""The share of a limit after which another connection is made."""
PORTION_SHARE_MIN = 1 / 16
"""Of what a connection may carry. A portion is half of what is left until it is worn, since the other side may ask for
as much at the same moment, or this share if that is more."""
PORTION_BYTES_MAX = 64 << 10
RENEWED_BYTES_MIN = 64 << 10
"""A relay that allows less is not worth the handshakes."""
AMPLE_BYTES, AMPLE_SECONDS = 64 << 20, 3600
"""A connection that may carry as much is cut so rarely that nothing has to be asked for in portions."""
MILLISECONDS_FROM = 86_400
"""js-libp2p states its two minutes in milliseconds, where the specification has seconds."""


class Allowance:
    """Of one connection, from now on. What the relay does not limit is infinite."""

    def __init__(self, limit: Any) -> None:
        """``limit``: the ``Limit`` of a HopMessage or StopMessage."""
        seconds = limit.duration if limit.duration < MILLISECONDS_FROM else limit.duration / 1000
        self._bytes_max = limit.data or math.inf
        self._seconds_max = seconds or math.inf
        self._worn_s = trio.current_time() + WORN * self._seconds_max
        self._used = 0
        self._used_up = trio.Event()

    @property
    def worn(self) -> bool:
        """Whether another connection is to take the place of this one."""
        return self._used_up.is_set() or trio.current_time() >= self._worn_s

    async def wait_worn(self) -> None:
        """Return once it is."""
        with trio.move_on_at(self._worn_s):
            await self._used_up.wait()

    def use(self, count: int) -> None:
        """``count`` bytes more have passed, in whichever direction."""
        self._used += count
        if self._used >= WORN * self._bytes_max:
            self._used_up.set()

    def end(self) -> None:
        """The connection is over."""
        self._used_up.set()

    @property
    def portion(self) -> int | None:
        """How many bytes to ask for at a time; None where that is no matter."""
        if self._bytes_max >= AMPLE_BYTES and self._seconds_max >= AMPLE_SECONDS:
            return None
        half = (WORN * self._bytes_max - self._used) / 2
        return int(max(1, min(max(PORTION_SHARE_MIN * self._bytes_max, half), PORTION_BYTES_MAX)))

    @property
    def worth_renewing(self) -> bool:
        """Whether another connection would carry anything."""
        return self._bytes_max >= RENEWED_BYTES_MIN


def allowance_of(stream: trio.abc.Stream) -> Allowance | None:
    """Of a circuit; None for a socket."""
    return stream.allowance if isinstance(stream, CircuitStream) else None


class CircuitStream(MeteredStream):
    """One end of a circuit, which uses up its allowance."""

    def __init__(self, stream: FlowStream, limit: Any) -> None:
        super().__init__(stream, Meter())
        self.allowance = Allowance(limit)

    async def send_all(self, data: bytes | memoryview) -> None:
        """As of the stream."""
        self.allowance.use(len(data))
        await super().send_all(data)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """As of the stream."""
        data = await super().receive_some(max_bytes)
        self.allowance.use(len(data))
        return data
