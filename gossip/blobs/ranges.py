"""Fetch chunks in small byte ranges from a holder behind a relay that limits the data per connection.

Each range fits into the circuit's remaining allowance, and only one is requested at a time. If the relay
closes the circuit anyway, the bytes received so far are kept, and the transport opens the next circuit.

A fetch over a very slow link uses ranges too, because a whole chunk would time out. Their size follows the speed.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from types import UnionType

import trio

from gossamer.common.errors import MalformedMessage, ProtocolUnsupported, StreamBroken, TransportError
from gossamer.common.idle_timeout import renew
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.download import BlobDownload, HolderFailed
from gossamer.gossip.blobs.manifests import chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    MANIFEST_BYTES_MAX,
    RANGE_BYTES_MAX,
    RANGE_PROTOCOL,
    REQUEST_BYTES_MAX,
    ChunkFollows,
    Manifest,
    NotHeld,
    WantManifest,
    WantRange,
)
from gossamer.gossip.messages import GossipMessage
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId, Transport

TRIES_MAX = 4
"""The number of consecutive requests without progress after which a holder is abandoned."""
SLOW_RANGE_BYTES_MIN, SLOW_RANGE_S = 1 << 10, 4.0
"""On a slow link, ranges start at this size, and double while they take less than half of this time."""
RETRY_STEP_S = 0.5  # The backoff between failed requests is linear.


class RangeSource:
    """Range requests to one holder. All fetches share one lock, so that together they stay within the relay's limit."""

    def __init__(
        self,
        peer: PeerId,
        transport: Transport,
        limits: Limits,
        *,
        reach: Callable[[PeerId], Awaitable[None]],
        count: Callable[[PeerId, int], None],
    ) -> None:
        """``count(peer, size)`` is called for verified bytes."""
        self.peer = peer
        self.count = count
        self._transport = transport
        self._limits = limits
        self._reach = reach
        self._lock = trio.Lock()

    async def is_limited(self) -> bool:
        """Return whether the connection to the holder has a data limit. Raises PeerUnreachable."""
        await self._reach(self.peer)
        return await self._transport.request_size(self.peer) is not None

    async def manifest(self, want: WantManifest) -> Manifest:
        """Fetch the manifest. Raises HolderFailed or TransportError."""
        async with self._lock:
            await self._reach(self.peer)
            async with self._request(want) as (stream, _):
                return await receive_reply(stream, Manifest, MANIFEST_BYTES_MAX, self._limits)

    async def fetch_range(self, want: Callable[[int], WantRange], data: bytearray) -> None:
        """Send the request that ``want(bytes_max)`` builds, and append the bytes to ``data`` as they arrive."""
        async with self._lock:
            await self._reach(self.peer)
            request = want(await self._transport.request_size(self.peer) or RANGE_BYTES_MAX)
            async with self._request(request) as (stream, deadline):
                reply = await receive_reply(stream, ChunkFollows, REQUEST_BYTES_MAX, self._limits)
                if reply.size != request.size:
                    raise HolderFailed("malformed", f"{reply.size} bytes for a part of {request.size}")
                latest_s = trio.current_time() + self._limits.chunk_timeout_s
                missing = reply.size
                while missing:
                    renew(deadline, self._limits.chunk_stall_s, latest_s=latest_s)
                    if not (received := await stream.receive_some(missing)):
                        raise StreamBroken(f"the stream ended {missing} bytes early")
                    data += received
                    missing -= len(received)

    @contextlib.asynccontextmanager
    async def _request(self, request: GossipMessage) -> AsyncIterator[tuple[FlowStream, trio.CancelScope]]:
        """Send ``request`` on a new stream, and yield the stream with the deadline for the reply."""
        stream = await self._transport.open_stream(self.peer, RANGE_PROTOCOL)
        try:
            with contextlib.closing(stream), trio.move_on_after(self._limits.chunk_stall_s) as deadline:
                await send_message(stream, request)
                yield stream, deadline
        except MalformedMessage as error:
            raise HolderFailed("malformed", error.what) from error
        except trio.BrokenResourceError as error:
            raise StreamBroken(str(error)) from error
        if deadline.cancelled_caught:
            raise StreamBroken("no answer in time")


class RangeFetch:
    def __init__(self, source: RangeSource, download: BlobDownload, limiter: RateLimiter | None) -> None:
        self._source = source
        self._download = download
        self._limiter = limiter
        self._range_bytes = SLOW_RANGE_BYTES_MIN if download.is_slow else RANGE_BYTES_MAX

    async def run(self) -> None:
        """Fetch until done or until the connection is no longer limited. Any error requeues the current chunk."""
        download, source = self._download, self._source
        if download.hashes is None and chunk_count(download.ref) > 1:
            download.accept_manifest(await _retry(partial(source.manifest, WantManifest(blob=download.ref))))
        while download.missing and (download.is_slow or await source.is_limited()):
            if not download.unrequested:
                await download.wait_requeued()
                continue
            outstanding = [download.unrequested.popleft()]
            try:
                chunk = await self._chunk(outstanding[0])
                download.chunk_buffer(outstanding[0])[:] = chunk
                download.accept_chunk(outstanding[0], source.peer)
                source.count(source.peer, len(chunk))
                outstanding.clear()
            finally:
                download.requeue(outstanding)

    async def _chunk(self, index: int) -> bytes:
        """Fetch the missing bytes of a chunk, over as many connections as necessary."""
        size = chunk_size(self._download.ref, index)
        data = self._download.partial_chunk(index, self._source.peer)

        def want(bytes_max: int) -> WantRange:
            range_size = min(size - len(data), bytes_max, self._range_bytes)
            return WantRange(blob=self._download.ref, index=index, offset=len(data), size=range_size)

        while len(data) < size:
            before = len(data)
            if self._limiter is not None:
                await trio.sleep(self._limiter.delay_s())
            try:
                await _retry(partial(self._fetch_range, want, data), partial(len, data))
            finally:
                if self._limiter is not None:
                    self._limiter.reserve(len(data) - before)
        return bytes(data)

    async def _fetch_range(self, want: Callable[[int], WantRange], data: bytearray) -> None:
        began_s = trio.current_time()
        try:
            await self._source.fetch_range(want, data)
        finally:
            took_s = trio.current_time() - began_s
            if self._download.is_slow and not SLOW_RANGE_S / 2 < took_s < SLOW_RANGE_S:
                size = self._range_bytes // 2 if took_s >= SLOW_RANGE_S else 2 * self._range_bytes
                self._range_bytes = max(SLOW_RANGE_BYTES_MIN, min(size, RANGE_BYTES_MAX))


async def _retry[T](attempt: Callable[[], Awaitable[T]], arrived: Callable[[], int] = lambda: 0) -> T:
    """Retry ``attempt`` on transport errors. Re-raise after repeated failures in which ``arrived()`` did not grow."""
    failures = 0
    while True:
        before = arrived()
        try:
            return await attempt()
        except ProtocolUnsupported:
            raise
        except TransportError:
            failures = 0 if arrived() > before else failures + 1
            if failures == TRIES_MAX:
                raise
            await trio.sleep(failures * RETRY_STEP_S)


async def receive_reply[T](
    stream: FlowStream, kind: type[T] | UnionType, bytes_max: int, limits: Limits
) -> T:
    """Receive a holder's reply. Raises HolderFailed if it lacks the blob, MalformedMessage or StreamBroken."""
    reply: T | NotHeld | None = await receive_message(
        stream, kind | NotHeld, bytes_max=bytes_max, depth_max=limits.cbor_depth_max
    )
    if reply is None:
        raise StreamBroken("the holder closed the stream")
    if isinstance(reply, NotHeld):
        raise HolderFailed("not-held", "does not hold the blob")
    return reply
