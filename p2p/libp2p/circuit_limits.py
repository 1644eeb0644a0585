"""Track how much of a relay's data and duration limit a circuit has used.

A circuit is replaced while enough of the limit remains for transfers in flight.
"""

import math
from typing import Any

import trio

from gossamer.p2p.flow import FlowStream
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream

RENEW_AT_FRACTION = 0.75
REQUEST_FRACTION_MIN = 1 / 16
"""Minimum request size, as a fraction of the data limit. Normally a request is half of what remains before
renewal, because the peer may request the same amount at the same time.
"""
REQUEST_BYTES_MAX = 64 << 10
RENEW_BYTES_MIN = 64 << 10
"""A circuit with a lower data limit is not worth another handshake."""
AMPLE_BYTES, AMPLE_SECONDS = 64 << 20, 3600
"""With limits this high, circuits are closed so rarely that requests need not be split."""
MILLISECONDS_FROM = 86_400
"""Durations from this value up are milliseconds, which js-libp2p sends although the specification says seconds."""


class CircuitBudget:
    """The remaining limit of one circuit, counted from its creation. A limit that the relay omits is infinite."""

    def __init__(self, limit: Any) -> None:
        """``limit`` is the ``Limit`` field of a HopMessage or StopMessage."""
        seconds = limit.duration if limit.duration < MILLISECONDS_FROM else limit.duration / 1000
        self._bytes_max = limit.data or math.inf
        self._seconds_max = seconds or math.inf
        self._renew_at_s = trio.current_time() + RENEW_AT_FRACTION * self._seconds_max
        self._used = 0
        self._exhausted = trio.Event()

    @property
    def nearly_exhausted(self) -> bool:
        return self._exhausted.is_set() or trio.current_time() >= self._renew_at_s

    async def wait_nearly_exhausted(self) -> None:
        with trio.move_on_at(self._renew_at_s):
            await self._exhausted.wait()

    def use(self, count: int) -> None:
        """Count bytes transferred in either direction."""
        self._used += count
        if self._used >= RENEW_AT_FRACTION * self._bytes_max:
            self._exhausted.set()

    def end(self) -> None:
        self._exhausted.set()

    @property
    def request_size(self) -> int | None:
        """The number of bytes to request at a time, or None if the limits are too high to matter."""
        if self._bytes_max >= AMPLE_BYTES and self._seconds_max >= AMPLE_SECONDS:
            return None
        half = (RENEW_AT_FRACTION * self._bytes_max - self._used) / 2
        return int(max(1, min(max(REQUEST_FRACTION_MIN * self._bytes_max, half), REQUEST_BYTES_MAX)))

    @property
    def worth_renewing(self) -> bool:
        return self._bytes_max >= RENEW_BYTES_MIN


def budget_of(stream: trio.abc.Stream) -> CircuitBudget | None:
    return stream.budget if isinstance(stream, CircuitStream) else None


class CircuitStream(MeteredStream):
    """One end of a circuit. Counts its traffic against the relay's limit."""

    def __init__(self, stream: FlowStream, limit: Any) -> None:
        super().__init__(stream, Meter())
        self.budget = CircuitBudget(limit)

    async def send_all(self, data: bytes | memoryview) -> None:
        self.budget.use(len(data))
        await super().send_all(data)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data = await super().receive_some(max_bytes)
        self.budget.use(len(data))
        return data
