"""Paces a node's uploads by the delay that they cause, which it measures with probes to the peers that read them.

The node's uplink is on the way to every peer, so the lowest of their delays counts. Peers on the local network are
neither probed nor paced.
"""

import contextlib
import math
import struct

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.address_ranges import is_public_host
from gossamer.gossip.blobs.messages import DELAY_PROTOCOL
from gossamer.gossip.blobs.uplink_pace import PathDelay, UplinkPace
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_exactly, send_bytes
from gossamer.p2p.transport import PeerId, Transport

PROBE = b"\0"
CLOCK = struct.Struct(">q")
"""The answer to a probe: a monotonic clock in microseconds, from an arbitrary start."""
PROBED_PEERS = 3
REMEMBERED_PEERS_MAX = 64
PROBE_EVERY_S = 0.1
PROBE_EVERY_BYTES = 32 << 10
"""On a slow line, probes are further apart, so that they take about 1% of it."""
PROBE_TIMEOUT_S = 10.0
RETRY_S = 60.0
"""A peer that does not answer probes is left alone for this long."""
BUSY_BYTES_PER_S = 16e3
"""Probes end once the node has sent less than this in a second."""
PART_S = 0.01
PART_BYTES_MIN = 2 << 10
LATE_S_MAX = 0.02


def is_local(transport: Transport, peer: PeerId) -> bool:
    host = transport.host_of(peer)
    return host is not None and not is_public_host(host)


class UplinkYielder:
    """It has no effect unless ``run`` is running and ``is_enabled`` is set."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._pace = UplinkPace()
        self._limiter = RateLimiter(math.inf, late_s_max=LATE_S_MAX)
        self._paths: dict[PeerId, PathDelay] = {}
        """The peers that have read from this node, the latest one last."""
        self._probed: set[PeerId] = set()
        self._retry_s: dict[PeerId, float] = {}
        self._nursery: trio.Nursery | None = None
        self.is_enabled = True

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def applies_to(self, peer: PeerId) -> bool:
        return self._nursery is not None and self.is_enabled and not is_local(self._transport, peer)

    def part_bytes(self) -> int | None:
        """Return how much may be written at once, or None if no queue has been seen yet."""
        rate = self._pace.bytes_per_s
        return None if rate == math.inf else max(PART_BYTES_MIN, int(rate * PART_S))

    async def acquire(self, peer: PeerId, size: int) -> None:
        """Wait until ``size`` bytes may be written to ``peer``."""
        await self._limiter.acquire(size)
        self._pace.sent(size, trio.current_time())
        self._paths[peer] = self._paths.pop(peer) if peer in self._paths else PathDelay()
        if len(self._paths) > REMEMBERED_PEERS_MAX:
            oldest = next(iter(self._paths))
            del self._paths[oldest]
            self._retry_s.pop(oldest, None)
        if len(self._probed) < PROBED_PEERS and self._is_busy():
            self._start_probes()

    def _is_busy(self) -> bool:
        return self._pace.sent_bytes_per_s(trio.current_time()) >= BUSY_BYTES_PER_S

    def _start_probes(self) -> None:
        now_s = trio.current_time()
        for peer in reversed(self._paths):
            is_free = peer not in self._probed and self._retry_s.get(peer, now_s) <= now_s
            if is_free and len(self._probed) < PROBED_PEERS and self._nursery is not None:
                self._probed.add(peer)
                self._nursery.start_soon(self._probe, peer, self._paths[peer])

    async def _probe(self, peer: PeerId, path: PathDelay) -> None:
        has_answered = False
        with contextlib.suppress(GossamerError, trio.BrokenResourceError):
            if await self._transport.request_size(peer) is None:  # Probes would use up a limited circuit.
                with contextlib.closing(await self._transport.open_stream(peer, DELAY_PROTOCOL)) as stream:
                    has_answered = await self._probe_while_busy(stream, path)
        self._probed.discard(peer)
        if not has_answered and peer in self._paths:
            self._retry_s[peer] = trio.current_time() + RETRY_S
        if not has_answered and not self._probed:
            self._lift_limit()

    async def _probe_while_busy(self, stream: FlowStream, path: PathDelay) -> bool:
        """Return False if an answer is overdue."""
        while self._is_busy():
            sent_s = trio.current_time()
            with trio.move_on_after(PROBE_TIMEOUT_S) as waiting:
                await send_bytes(stream, PROBE)
                (microseconds,) = CLOCK.unpack(await receive_exactly(stream, CLOCK.size))
            if waiting.cancelled_caught:
                return False
            path.add(sent_s=sent_s, received_s=microseconds / 1e6, now_s=trio.current_time())
            self._follow_delay()
            await trio.sleep_until(sent_s + max(PROBE_EVERY_S, PROBE_EVERY_BYTES / self._pace.bytes_per_s))
        return True

    def _follow_delay(self) -> None:
        now_s = trio.current_time()
        delays = [each for path in self._paths.values() if (each := path.queued_s(now_s)) is not None]
        if delays:
            self._pace.update(min(delays), now_s, is_limiting=self._limiter.delay_s() > 0)
            self._limiter.set_rate(self._pace.bytes_per_s)

    def _lift_limit(self) -> None:
        """Without probes, a low rate would never rise again."""
        self._pace.forget()
        self._limiter.set_rate(math.inf)


async def answer_probes(peer: PeerId, stream: FlowStream) -> None:
    """Answer each read once, so that a flood of probes gets few answers."""
    while True:
        with trio.move_on_after(PROBE_TIMEOUT_S) as waiting:
            if not await stream.receive_some():
                return
            await send_bytes(stream, CLOCK.pack(round(trio.current_time() * 1e6)))
        if waiting.cancelled_caught:
            return
