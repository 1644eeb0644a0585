"""Fetch blobs from several holders in parallel, verifying each chunk as soon as it is complete.

Requests are pipelined on one stream per holder. A blob uses no memory before its bytes arrive, whatever size
it claims. A rate limit delays requests instead of reads, because a sender abandons a stream that is not read.
"""

import contextlib
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from weakref import WeakValueDictionary

import trio

from gossamer.common.errors import (
    GossamerError,
    MalformedMessage,
    PeerUnreachable,
    StreamBroken,
    TransportError,
)
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.download import BlobDownload, HolderFailed, PartialDownloadCache
from gossamer.gossip.blobs.manifests import Blob, chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    BLOB_PROTOCOL,
    CHUNK_BYTES,
    COALESCED_CHUNKS_MAX,
    MANIFEST_BYTES_MAX,
    REQUEST_BYTES_MAX,
    ChunkFollows,
    ChunksFollow,
    Manifest,
    WantChunk,
    WantManifest,
)
from gossamer.gossip.blobs.ranges import RangeFetch, RangeSource, receive_reply
from gossamer.gossip.blobs.stalls import StallDetector, StreamWatch
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import encode_frame, send_frame, send_message
from gossamer.p2p.transport import PeerId, Transport

HOLDERS_AT_ONCE_MAX = 4
"""The number of holders that one fetch uses in parallel. The others are fallbacks."""
SPARE_HOLDER_S = 0.5
"""The delay before each additional holder is tried when there are more holders than chunks."""
RECENT_BLOBS_MAX = 64
"""The number of recent blobs whose senders are remembered. It exceeds the number of partitions in a merge."""
REQUEST_AHEAD_S = 0.25
"""Under a rate limit, a chunk is requested this long before it is due, to hide the round trip."""
PACED_WRITE_BYTES, PACED_WRITE_S = 64 << 10, 0.02
"""A rate-limited write has the larger of these two sizes, because timers fire late on a machine that is training."""
KEEP_ALIVE_BYTES_MAX = 256
"""The most keep-alive bytes that a server sends of a queued chunk. More bytes mean that its upload has started."""


class FetchFailed(GossamerError):
    """No holder delivered the whole blob in time. ``why`` lists the failure of each holder."""


class BlobFetcher:
    """Fetches blobs without storing them. ``reach(peer)`` must connect if necessary, or raise PeerUnreachable.

    ``on_bytes(peer, now_s)`` is called whenever bytes of a chunk arrive.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        reputation: PeerReputation,
        limits: Limits,
        rng: random.Random,
        reach: Callable[[PeerId], Awaitable[None]],
        on_bytes: Callable[[PeerId, float], None] = lambda peer, now_s: None,
    ) -> None:
        self.on_bytes = on_bytes
        self.new_download: Callable[[BlobRef, list[PeerId]], BlobDownload] = BlobDownload
        self.stalls = StallDetector(limits)
        self.transport = transport
        self.reputation = reputation
        self.limits = limits
        self.reach = reach
        self._rng = rng
        self._slots = trio.CapacityLimiter(limits.fetches_max)
        self.bytes_fetched: Counter[PeerId] = Counter()
        """Verified bytes received since startup, by holder."""
        self._open_streams: Counter[PeerId] = Counter()
        self._stalled_s: dict[PeerId, float] = {}
        """When each holder was last penalized for a stall, if that was recent."""
        self._downloads: list[BlobDownload] = []
        self.partial_downloads = PartialDownloadCache(limits)
        self._sources: WeakValueDictionary[PeerId, RangeSource] = WeakValueDictionary()
        self._recent_senders: deque[tuple[BlobRef, set[PeerId]]] = deque(maxlen=RECENT_BLOBS_MAX)

    def progress_of(self, ref: BlobRef) -> tuple[int, set[PeerId]]:
        """Return the verified bytes of an unfinished blob, and the peers that have recently sent chunks of it."""
        downloads = [download for download in self._downloads if download.ref == ref]
        recent = [senders for done, senders in self._recent_senders if done == ref]
        received = (download.received for download in downloads)
        senders = set().union(*recent, *(download.senders for download in downloads))
        return max(received, default=self.partial_downloads.size_of(ref)), senders

    async def fetch(
        self,
        ref: BlobRef,
        holders: Sequence[PeerId],
        *,
        timeout_s: float,
        limiter: RateLimiter | None = None,
        is_slow: bool = False,
    ) -> bytes:
        """Like ``fetch_blob``, but return a copy of the bytes."""
        blob = await self.fetch_blob(ref, holders, timeout_s=timeout_s, limiter=limiter, is_slow=is_slow)
        return bytes(blob.data)

    async def fetch_blob(
        self,
        ref: BlobRef,
        holders: Sequence[PeerId],
        *,
        timeout_s: float,
        limiter: RateLimiter | None = None,
        is_slow: bool = False,
    ) -> Blob:
        """Fetch and verify a blob from as many of ``holders`` as necessary.

        If a holder fails, its verified chunks are kept and the rest are requested from others. If this call
        fails or is cancelled, the chunks are cached for a while, and the next fetch of the same blob resumes
        from them. ``limiter`` limits the combined rate of all its users. ``is_slow`` says that the links may
        carry only a few kilobytes per second. Raises FetchFailed.
        """
        if ref.size > self.limits.shard_bytes_max:
            raise FetchFailed(f"a blob of {ref.size} bytes, the limit is {self.limits.shard_bytes_max}")
        usable = [peer for peer in holders if not self.reputation.is_blocked(peer)]
        self._rng.shuffle(usable)
        download = self.new_download(ref, usable)
        download.is_slow = is_slow
        if (saved := self.partial_downloads.take(ref)) is not None:
            download.resume_from(saved)
        self._downloads.append(download)
        try:
            with trio.move_on_after(timeout_s) as deadline:
                async with self._slots, trio.open_nursery() as nursery:
                    for number in range(min(len(usable), HOLDERS_AT_ONCE_MAX)):
                        spare = max(number + 1 - download.missing, 0)
                        nursery.start_soon(self._run_worker, download, limiter, nursery, spare)
        finally:
            self._downloads.remove(download)
            self._recent_senders.append((ref, download.senders))
            download.save_to(self.partial_downloads)
        if not download.missing:
            assert download.hashes is not None, "a chunk is only accepted with a manifest"
            return Blob(download.buffer, Manifest(size=ref.size, chunks=download.hashes), ref)
        if deadline.cancelled_caught:
            download.failures.append(f"not done after {timeout_s:g} s")
        raise FetchFailed(
            f"blob {ref.root.hex()[:12]} of {ref.size} bytes could not be fetched",
            why="; ".join(download.failures) or "no peer is known to hold it",
            fix="the node retries when a peer offers it",
        )

    async def _run_worker(
        self, download: BlobDownload, limiter: RateLimiter | None, nursery: trio.Nursery, spare: int
    ) -> None:
        """Fetch from one holder after another. Spare workers, beyond one per chunk, wait for others to lag or fail."""
        if spare:
            await trio.sleep(spare * SPARE_HOLDER_S)
            while not download.unrequested:
                await download.wait_requeued()
        while download.holders and download.missing:
            # Choose the least busy holder, so that concurrent fetches are spread over all holders.
            peer = min(download.holders, key=self._open_streams.__getitem__)
            download.holders.remove(peer)
            self._open_streams[peer] += 1
            download.active_holders += 1
            try:
                await _HolderStream(self, download, peer, limiter).run()
            except HolderFailed as failure:
                self._penalize(peer, failure)
                download.failures.append(f"{peer}: {failure}")
            except TransportError as error:
                download.failures.append(f"{peer}: {error.what}")
            finally:
                download.active_holders -= 1
                self._open_streams[peer] -= 1
                self._open_streams = +self._open_streams  # Drops the zero counts.
        if not download.missing and len(nursery.child_tasks) > 1:
            nursery.cancel_scope.cancel()

    def _penalize(self, peer: PeerId, failure: HolderFailed) -> None:
        """One outage stalls all streams from a holder, and counts once. On a circuit, the relay may have caused it."""
        if failure.reason == "stall":
            now_s, recent_s = trio.current_time(), self.limits.chunk_stall_s
            self._stalled_s = {
                each: at_s for each, at_s in self._stalled_s.items() if now_s - at_s < recent_s
            }
            if peer in self._stalled_s or self.transport.relay_of(peer) is not None:
                return
            self._stalled_s[peer] = now_s
        self.reputation.penalize(peer, failure.reason, failure.detail)

    def range_source(self, peer: PeerId) -> RangeSource:
        """Return the range source for ``peer``, which all fetches from that peer share."""
        source = self._sources.get(peer)
        if source is None:
            source = self._sources[peer] = RangeSource(
                peer, self.transport, self.limits, reach=self.reach, count=self.count_fetched
            )
        return source

    async def is_held_by(self, peer: PeerId, ref: BlobRef) -> bool:
        """Return whether ``peer`` answers with the blob's manifest, which takes no chunk."""
        try:
            await self.range_source(peer).manifest(WantManifest(blob=ref))
        except HolderFailed, TransportError:
            return False
        return True

    def count_fetched(self, peer: PeerId, size: int) -> None:
        self.bytes_fetched[peer] += size
        if len(self.bytes_fetched) > self.limits.address_book_max:
            del self.bytes_fetched[min(self.bytes_fetched, key=self.bytes_fetched.__getitem__)]


class _HolderStream:
    """A pipelined stream to one holder. Replies arrive in the order of the requests."""

    def __init__(
        self, fetcher: BlobFetcher, download: BlobDownload, peer: PeerId, limiter: RateLimiter | None
    ) -> None:
        self._fetcher = fetcher
        self._limits = fetcher.limits
        self._download = download
        self._peer = peer
        self._limiter = limiter
        self._outstanding: deque[int] = deque()

    async def run(self) -> None:
        """Fetch until the blob is complete. On HolderFailed or TransportError, requeue the outstanding chunks."""
        fetcher, download, peer = self._fetcher, self._download, self._peer
        await fetcher.reach(peer)
        if download.is_slow or await fetcher.transport.request_size(peer) is not None:
            await RangeFetch(fetcher.range_source(peer), download, self._limiter).run()
            if not download.missing:
                return
        stream = await fetcher.transport.open_stream(peer, BLOB_PROTOCOL)
        try:
            with contextlib.closing(stream):
                await self._pull(stream)
        except MalformedMessage as error:
            raise HolderFailed("malformed", error.what) from error
        except (StreamBroken, trio.BrokenResourceError) as error:
            if not stream.agreed:  # The holder never accepted the stream, so this is not an offence.
                raise StreamBroken(f"no answer: {error}") from error
            raise HolderFailed("broken", str(error)) from error
        finally:
            download.requeue(self._outstanding)

    async def _pull(self, stream: FlowStream) -> None:
        download = self._download
        if download.has_multiple_holders:
            # Wait for the holder to answer before assigning it chunks, so that a silent one blocks no others.
            await stream.wait_agreed()
        manifest_pending = download.hashes is None and chunk_count(download.ref) > 1
        if manifest_pending:
            await send_message(stream, WantManifest(blob=download.ref))
        while download.missing:
            await self._request_chunks(stream)
            await stream.wait_agreed()  # The chunk deadlines start at the holder's first answer.
            if manifest_pending:
                download.accept_manifest(await self._receive_manifest(stream))
                manifest_pending = False
            elif self._outstanding:
                await self._receive_outstanding(stream)
            elif download.unrequested and self._limiter is not None:
                await trio.sleep(max(0.0, self._limiter.delay_s() - _ahead_s(self._limiter)))
            else:
                await download.wait_requeued()

    async def _request_chunks(self, stream: FlowStream) -> None:
        """Keep the pipeline full, sending several requests at once if the flow-control window is large enough."""
        download, limiter = self._download, self._limiter
        stream.expect_bulk()
        in_flight_min = self._limits.chunks_in_flight_per_peer
        window_chunks = stream.window_bytes // CHUNK_BYTES
        if len(self._outstanding) >= max(in_flight_min, window_chunks - in_flight_min):
            return
        if limiter is not None and limiter.delay_s() > _ahead_s(limiter):
            return
        requests = []
        while download.unrequested and len(self._outstanding) < max(in_flight_min, window_chunks - 1):
            if limiter is not None:
                if limiter.delay_s() > REQUEST_AHEAD_S:
                    break
                limiter.reserve(chunk_size(download.ref, download.unrequested[0]))
            self._outstanding.append(download.unrequested.popleft())
            requests.append(encode_frame(WantChunk(blob=download.ref, index=self._outstanding[-1])))
        if requests:
            await send_frame(stream, b"".join(requests))

    async def _receive_manifest(self, stream: FlowStream) -> Manifest:
        with self._fetcher.stalls.watch():
            return await receive_reply(stream, Manifest, MANIFEST_BYTES_MAX, self._limits)
        raise HolderFailed("stall", "the manifest did not arrive in time")

    async def _receive_outstanding(self, stream: FlowStream) -> None:
        """Receive all outstanding chunks. One cancel scope is reused, because creating one per chunk is slow."""
        with self._fetcher.stalls.watch() as watch:
            while self._outstanding:
                first = self._outstanding[0]
                for index in range(first, first + await self._receive_next(stream, watch)):
                    self._download.accept_chunk(index, self._peer)
                    self._outstanding.popleft()
                    self._fetcher.count_fetched(self._peer, chunk_size(self._download.ref, index))
                await self._request_chunks(stream)
        if watch.scope.cancelled_caught:
            raise HolderFailed("stall", f"chunk {first} arrived too slowly")

    async def _receive_next(self, stream: FlowStream, watch: StreamWatch) -> int:
        """Read the chunks of one reply into the blob's buffer and return their number.

        The wait for the upload and the upload itself each get ``chunk_timeout_s`` if another holder is idle, and
        otherwise ``chunk_turn_s``.
        """
        limits, began_s, filled = self._limits, trio.current_time(), 0
        watch.restart()
        chunks = await self._receive_header(stream)
        buffer = self._download.chunk_buffer(self._outstanding[0], chunks)
        while filled < len(buffer):
            if trio.current_time() - began_s > limits.chunk_timeout_s:
                self._switch_holder_if_possible()
            watch.restart(latest_s=began_s + limits.chunk_turn_s)
            if not (count := await stream.receive_into(buffer[filled:])):
                raise StreamBroken(f"the stream ended {len(buffer) - filled} bytes early")
            self._fetcher.on_bytes(self._peer, now_s := trio.current_time())
            if filled <= KEEP_ALIVE_BYTES_MAX < filled + count:
                began_s = now_s
            if count > KEEP_ALIVE_BYTES_MAX:
                self._fetcher.stalls.data_arrived(now_s)
            filled += count
        return chunks

    async def _receive_header(self, stream: FlowStream) -> int:
        """Read a reply header and return the number of chunks that follow it."""
        first = self._outstanding[0]
        kinds = ChunkFollows | ChunksFollow
        reply: ChunkFollows | ChunksFollow = await receive_reply(
            stream, kinds, REQUEST_BYTES_MAX, self._limits
        )
        if isinstance(reply, ChunksFollow):
            if list(self._outstanding)[: reply.count] != list(range(first, first + reply.count)):
                raise HolderFailed("malformed", f"{reply.count} chunks in a row, which were not asked for")
            return reply.count
        if reply.size != (size := chunk_size(self._download.ref, first)):
            raise HolderFailed("malformed", f"{reply.size} bytes for a chunk of {size}")
        return 1

    def _switch_holder_if_possible(self) -> None:
        """Leave a busy or slow holder without penalizing it, if another one has nothing to do.

        Otherwise a long download would lose all holders but one during a single merge.
        """
        download = self._download
        if download.holders or (download.active_holders > 1 and not download.unrequested):
            raise PeerUnreachable("the holder is slow, or busy serving other peers")


def _ahead_s(limiter: RateLimiter) -> float:
    """Return how early to request a chunk. A high rate limit shortens this, so that requests are batched."""
    is_high = limiter.bytes_in(REQUEST_AHEAD_S / 2) >= COALESCED_CHUNKS_MAX * CHUNK_BYTES
    return REQUEST_AHEAD_S / 2 if is_high else REQUEST_AHEAD_S
