"""Fetch blobs from several holders in parallel, verifying each chunk as soon as it is complete.

The fetcher returns the bytes and does not store them. Requests are pipelined on one stream per holder. A blob
uses no memory before its bytes arrive, whatever size it claims. Requested bytes are always read at full
speed, because a sender abandons a stream whose receiver stops reading. A rate limit delays the next request
instead.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from typing import NoReturn
from weakref import WeakValueDictionary

import trio

from gossamer.common.errors import (
    GossamerError,
    MalformedMessage,
    PeerUnreachable,
    ProtocolUnsupported,
    StreamBroken,
    TransportError,
)
from gossamer.common.idle_timeout import renew
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.blobs.download import HolderFailed, Job
from gossamer.gossip.blobs.manifests import Shard, chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    CHUNK_BYTES,
    OUTLINE_BYTES_MAX,
    REQUEST_BYTES_MAX,
    RUN_CHUNKS_MAX,
    SHARD_PROTOCOL,
    ChunkFollows,
    ChunksFollow,
    NotHeld,
    Outline,
    WantChunk,
    WantOutline,
)
from gossamer.gossip.blobs.partial_downloads import KeptChunks
from gossamer.gossip.blobs.ranges import PartPull, PartSource
from gossamer.gossip.messages import ShardRef
from gossamer.gossip.reputation import PeerLedger
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import frame_of, receive_message, send_frame, send_message
from gossamer.p2p.transport import PeerId, Transport

HOLDERS_AT_ONCE_MAX = 4
"""The number of holders that one fetch uses in parallel. The others are fallbacks."""
SPARE_HOLDER_S = 0.5
"""The delay before each additional holder is tried when there are more holders than chunks."""
GIVEN_KEPT = 64
"""The number of recent blobs whose senders are remembered. It exceeds the number of partitions in a merge."""
ASKED_AHEAD_S = 0.25
"""Under a rate limit, a chunk is requested this long before it is due, to hide the round trip."""
PACED_PIECE_BYTES, PACED_PIECE_S = 64 << 10, 0.02
"""A rate-limited write has the larger of these two sizes, because timers fire late on a machine that is training."""
SIGNS_MAX = 256
"""The most keep-alive bytes that a server sends of a queued chunk. More bytes mean that its upload has started."""


class FetchFailed(GossamerError):
    """No holder delivered the whole blob in time. ``why`` lists the failure of each holder."""


class ShardFetcher:
    """Fetches blobs by content address. At most ``limits.fetches_max`` fetches run at once; the rest are queued.

    ``reach(peer)`` must connect to the peer if necessary, or raise PeerUnreachable.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        ledger: PeerLedger,
        limits: Limits,
        rng: random.Random,
        reach: Callable[[PeerId], Awaitable[None]],
    ) -> None:
        self.transport = transport
        self.ledger = ledger
        self.limits = limits
        self.reach = reach
        self._rng = rng
        self._slots = trio.CapacityLimiter(limits.fetches_max)
        self.bytes_pulled: Counter[PeerId] = Counter()
        """Verified bytes received since startup, by holder."""
        self._open_streams: Counter[PeerId] = Counter()
        self._downloads: list[Job] = []
        self.kept = KeptChunks(limits)
        self._sources: WeakValueDictionary[PeerId, PartSource] = WeakValueDictionary()
        self._recent_senders: deque[tuple[ShardRef, set[PeerId]]] = deque(maxlen=GIVEN_KEPT)

    def progress_of(self, ref: ShardRef) -> tuple[int, set[PeerId]]:
        """Return the verified bytes of an unfinished blob, and the peers that have recently sent chunks of it."""
        downloads = [download for download in self._downloads if download.ref == ref]
        recent = [senders for done, senders in self._recent_senders if done == ref]
        return max(
            (download.received for download in downloads), default=self.kept.size_of(ref)
        ), set().union(*recent, *(download.givers for download in downloads))

    async def fetch(
        self, ref: ShardRef, holders: Sequence[PeerId], *, timeout_s: float, pacer: Pacer | None = None
    ) -> bytes:
        """Like ``fetch_blob``, but return a copy of the bytes."""
        shard = await self.fetch_shard(ref, holders, timeout_s=timeout_s, pacer=pacer)
        return bytes(shard.data)

    async def fetch_shard(
        self, ref: ShardRef, holders: Sequence[PeerId], *, timeout_s: float, pacer: Pacer | None = None
    ) -> Shard:
        """Fetch and verify a blob from as many of ``holders`` as necessary.

        If a holder fails, its verified chunks are kept and the rest are requested from others. If this call
        fails or is cancelled, the chunks are cached for a while, and the next fetch of the same blob resumes
        from them. ``pacer`` limits the combined rate of all its users. Raises FetchFailed.
        """
        if ref.size > self.limits.shard_bytes_max:
            raise FetchFailed(f"a shard of {ref.size} bytes, the limit is {self.limits.shard_bytes_max}")
        usable = [peer for peer in holders if not self.ledger.shuns(peer)]
        self._rng.shuffle(usable)
        download = Job(ref, usable)
        if (saved := self.kept.take(ref)) is not None:
            download.go_on_from(saved)
        self._downloads.append(download)
        try:
            with trio.move_on_after(timeout_s) as deadline:
                async with self._slots, trio.open_nursery() as nursery:
                    for number in range(min(len(usable), HOLDERS_AT_ONCE_MAX)):
                        spare = max(number + 1 - download.missing, 0)
                        nursery.start_soon(self._run_worker, download, pacer, nursery, spare)
        finally:
            self._downloads.remove(download)
            self._recent_senders.append((ref, download.givers))
            download.leave_to(self.kept)
        if not download.missing:
            assert download.hashes is not None, "a chunk is only accepted with a manifest"
            return Shard(download.memory, Outline(size=ref.size, chunks=download.hashes), ref)
        if deadline.cancelled_caught:
            download.failures.append(f"not done after {timeout_s:g} s")
        raise FetchFailed(
            f"shard {ref.root.hex()[:12]} of {ref.size} bytes could not be fetched",
            why="; ".join(download.failures) or "no peer is known to hold it",
            fix="the node retries when a peer offers it",
        )

    async def _run_worker(
        self, download: Job, pacer: Pacer | None, nursery: trio.Nursery, spare: int
    ) -> None:
        """Fetch from one holder after another until the blob is complete or no holder is left.

        At most one worker per chunk starts immediately. Further workers, numbered by ``spare``, wait until
        others are slow or fail.
        """
        if spare:
            await trio.sleep(spare * SPARE_HOLDER_S)
            while not download.unasked:
                await download.wait_handed_back()
        while download.holders and download.missing:
            # Choose the least busy holder, so that concurrent fetches are spread over all holders.
            peer = min(download.holders, key=self._open_streams.__getitem__)
            download.holders.remove(peer)
            self._open_streams[peer] += 1
            download.pulls += 1
            try:
                await _HolderStream(self, download, peer, pacer).run()
            except HolderFailed as failure:
                self.ledger.note(peer, failure.reason, failure.detail)
                download.failures.append(f"{peer}: {failure}")
            except TransportError as error:
                download.failures.append(f"{peer}: {error.what}")
            finally:
                download.pulls -= 1
                self._open_streams[peer] -= 1
                self._open_streams = +self._open_streams  # Drops the zero counts.
        if not download.missing and len(nursery.child_tasks) > 1:
            nursery.cancel_scope.cancel()

    def part_source(self, peer: PeerId) -> PartSource:
        """Return the range source for ``peer``, which all fetches from that peer share."""
        source = self._sources.get(peer)
        if source is None:
            source = self._sources[peer] = PartSource(
                peer, self.transport, self.limits, reach=self.reach, count=self.count_pulled
            )
        return source

    def count_pulled(self, peer: PeerId, size: int) -> None:
        self.bytes_pulled[peer] += size
        if len(self.bytes_pulled) > self.limits.address_book_max:
            del self.bytes_pulled[min(self.bytes_pulled, key=self.bytes_pulled.__getitem__)]


class _HolderStream:
    """A pipelined stream to one holder. Replies arrive in the order of the requests."""

    def __init__(self, fetcher: ShardFetcher, download: Job, peer: PeerId, pacer: Pacer | None) -> None:
        self._fetcher = fetcher
        self._limits = fetcher.limits
        self._download = download
        self._peer = peer
        self._pacer = pacer
        self._outstanding: deque[int] = deque()

    async def run(self) -> None:
        """Fetch until the blob is complete. On HolderFailed or TransportError, requeue the outstanding chunks."""
        fetcher, download, peer = self._fetcher, self._download, self._peer
        await fetcher.reach(peer)
        if await fetcher.transport.portion(peer) is not None:
            # If the holder does not support range requests, fall back to whole chunks.
            with contextlib.suppress(ProtocolUnsupported):
                await PartPull(fetcher.part_source(peer), download, self._pacer).run()
            if not download.missing:
                return
        stream = await self._fetcher.transport.open_stream(self._peer, SHARD_PROTOCOL)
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
            self._download.hand_back(self._outstanding)

    async def _pull(self, stream: FlowStream) -> None:
        download = self._download
        if download.contested:
            # Wait for the holder to answer before assigning it chunks, so that a silent one blocks no others.
            await stream.wait_agreed()
        manifest_pending = download.hashes is None and chunk_count(download.ref) > 1
        if manifest_pending:
            await send_message(stream, WantOutline(shard=download.ref))
        while download.missing:
            await self._request_chunks(stream)
            await stream.wait_agreed()  # The chunk deadlines start at the holder's first answer.
            if manifest_pending:
                download.accept_outline(await self._receive_outline(stream))
                manifest_pending = False
            elif self._outstanding:
                await self._receive_outstanding(stream)
            elif download.unasked and self._pacer is not None:
                await trio.sleep(max(0.0, self._pacer.delay_s() - _ahead_s(self._pacer)))
            else:
                await download.wait_handed_back()

    async def _request_chunks(self, stream: FlowStream) -> None:
        """Keep the pipeline full, sending several requests at once if the flow-control window is large enough."""
        download, pacer = self._download, self._pacer
        stream.expect_much()
        in_flight_min, window_chunks = (
            self._limits.chunks_in_flight_per_peer,
            stream.window_bytes // CHUNK_BYTES,
        )
        if len(self._outstanding) >= max(in_flight_min, window_chunks - in_flight_min):
            return
        if pacer is not None and pacer.delay_s() > _ahead_s(pacer):
            return
        requests = []
        while download.unasked and len(self._outstanding) < max(in_flight_min, window_chunks - 1):
            if pacer is not None:
                if pacer.delay_s() > ASKED_AHEAD_S:
                    break
                pacer.spend(chunk_size(download.ref, download.unasked[0]))
            self._outstanding.append(download.unasked.popleft())
            requests.append(frame_of(WantChunk(shard=download.ref, index=self._outstanding[-1])))
        if requests:
            await send_frame(stream, b"".join(requests))

    async def _receive_outline(self, stream: FlowStream) -> Outline:
        with trio.move_on_after(self._limits.chunk_stall_s):
            reply = await receive_message(stream, Outline | NotHeld, bytes_max=OUTLINE_BYTES_MAX)
            if isinstance(reply, Outline):
                return reply
            self._raise_refusal(reply)
        raise HolderFailed("stall", "no outline in time")

    async def _receive_outstanding(self, stream: FlowStream) -> None:
        """Receive all outstanding chunks. One cancel scope is reused, because creating one per chunk is slow."""
        with trio.move_on_after(min(self._limits.chunk_turn_s, self._limits.chunk_stall_s)) as deadline:
            while self._outstanding:
                first = self._outstanding[0]
                for index in range(first, first + await self._receive_next(stream, deadline)):
                    self._download.accept_chunk(index, self._peer)
                    self._outstanding.popleft()
                    self._fetcher.count_pulled(self._peer, chunk_size(self._download.ref, index))
                await self._request_chunks(stream)
        if deadline.cancelled_caught:
            raise HolderFailed("stall", f"chunk {first} came too slowly")

    async def _receive_next(self, stream: FlowStream, deadline: trio.CancelScope) -> int:
        """Read the chunks of one reply into the blob's buffer and return their number.

        They must arrive within ``chunk_timeout_s`` of the start of their upload, with no pause longer than
        ``chunk_stall_s``.
        """
        due_s, filled = trio.current_time(), 0
        latest_s = due_s + self._limits.chunk_turn_s
        waiting = True
        renew(deadline, self._limits.chunk_stall_s, latest_s=latest_s)
        chunks = await self._receive_header(stream)
        buffer = self._download.place_of(self._outstanding[0], chunks)
        while filled < len(buffer):
            renew(deadline, self._limits.chunk_stall_s, latest_s=latest_s)
            if not (count := await stream.receive_into(buffer[filled:])):
                raise StreamBroken(f"the stream ended {len(buffer) - filled} bytes early")
            filled += count
            if waiting and filled > SIGNS_MAX:
                waiting = False
                latest_s = trio.current_time() + self._limits.chunk_timeout_s
            elif waiting and trio.current_time() - due_s > self._limits.chunk_timeout_s:
                self._switch_holder_if_possible()
        return chunks

    async def _receive_header(self, stream: FlowStream) -> int:
        """Read a reply header and return the number of chunks that follow it."""
        first = self._outstanding[0]
        reply = await receive_message(
            stream, ChunkFollows | ChunksFollow | NotHeld, bytes_max=REQUEST_BYTES_MAX
        )
        if isinstance(reply, ChunksFollow):
            if list(self._outstanding)[: reply.count] != list(range(first, first + reply.count)):
                raise HolderFailed("malformed", f"{reply.count} chunks in a row, which were not asked for")
            return reply.count
        if not isinstance(reply, ChunkFollows):
            self._raise_refusal(reply)
        if reply.size != (size := chunk_size(self._download.ref, first)):
            raise HolderFailed("malformed", f"{reply.size} bytes for a chunk of {size}")
        return 1

    def _switch_holder_if_possible(self) -> None:
        """Leave a busy holder without penalizing it, unless it is the only holder."""
        if self._download.holders or self._download.pulls > 1:
            raise PeerUnreachable("the holder is busy serving other peers")

    def _raise_refusal(self, reply: NotHeld | None) -> NoReturn:
        if reply is None:
            raise StreamBroken("the holder closed the stream")
        raise HolderFailed("not-held", "does not hold the shard")


def _ahead_s(pacer: Pacer) -> float:
    """Return how early to request a chunk. A high rate limit shortens this, so that requests are batched."""
    is_high = pacer.worth(ASKED_AHEAD_S / 2) >= RUN_CHUNKS_MAX * CHUNK_BYTES
    return ASKED_AHEAD_S / 2 if is_high else ASKED_AHEAD_S
