"""Serve blobs to peers, answering the pipelined requests on each stream in order.

If the uplink cannot serve all readers at once, they queue for upload slots. A queued reader is sent the first
bytes of its chunk one at a time as keep-alives.
"""

from collections.abc import Callable
from typing import Any

import trio

from gossamer.common.buffers import Data
from gossamer.common.errors import MalformedMessage, StreamBroken
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import KEEP_ALIVE_BYTES_MAX, PACED_WRITE_BYTES, PACED_WRITE_S
from gossamer.gossip.blobs.manifests import BlobMissing, chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    BLOB_PROTOCOL,
    CHUNK_BYTES,
    COALESCED_CHUNKS_MAX,
    DELAY_PROTOCOL,
    RANGE_PROTOCOL,
    REQUEST_BYTES_MAX,
    ChunkFollows,
    ChunksFollow,
    NotHeld,
    WantChunk,
    WantManifest,
    WantRange,
)
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.blobs.uplink import UplinkEstimator, Upload
from gossamer.gossip.blobs.upload_slots import SLOT_S_MAX, UploadScheduler, UploadSlot
from gossamer.gossip.blobs.yielding import UplinkYielder, answer_probes, is_local
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import encode_frame, receive_message, send_bytes, send_message, skip_frame
from gossamer.p2p.transport import PeerId, Transport

UNQUEUED_BYTES_MAX = 64 << 10
"""Chunks up to this size are sent without an upload slot, because queueing would cost more than it saves."""
KEEP_ALIVE_S = 3.0
"""The interval between keep-alive bytes. It must be well below ``chunk_stall_s``."""
STREAM_IDLE_S = 60.0
MEASURED_BYTES_MIN = 64 << 10
"""A smaller download says little about the uplink, because its round-trip time is unknown."""


class BlobServer:
    def __init__(
        self,
        *,
        transport: Transport,
        store: BlobStore,
        reputation: PeerReputation,
        limiter: RateLimiter | None = None,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self._transport = transport
        self.store = store
        self.reputation = reputation
        self._serving = False
        self._readers: dict[FlowStream, int] = {}
        """The open streams, and how many bytes of each the uplink estimate has counted."""
        self._reader_done = ChangeNotifier()
        self._limiter = limiter
        self._limits = limits
        self.is_catching_up: Callable[[PeerId], bool] = lambda peer: False
        self.uplink = UplinkEstimator()
        self.yielder = UplinkYielder(transport)
        self._lan_slots, self._internet_slots = UploadScheduler(), UploadScheduler()
        """Local and remote readers have separate slots: the speed of the LAN says nothing about that of the uplink."""

    def serve(self) -> None:
        """Start answering requests. Further calls have no effect."""
        if not self._serving:
            self._transport.serve(BLOB_PROTOCOL, self._answer_stream)
            self._transport.serve(RANGE_PROTOCOL, self._answer_range)
            self._transport.serve(DELAY_PROTOCOL, answer_probes)
        self._serving = True

    def set_limiter(self, limiter: RateLimiter | None) -> None:
        """Replace the configured upload limit, also for the transfers in progress."""
        self._limiter = limiter

    def uplink_bytes_per_s(self) -> float | None:
        """Return the upload bandwidth that recent uploads have shown, or None if there were none."""
        return self.uplink.bytes_per_s()

    @property
    def is_busy(self) -> bool:
        return bool(self._readers)

    async def wait_idle(self) -> None:
        while self._readers:
            await self._reader_done.wait()

    async def _answer_stream(self, peer: PeerId, stream: FlowStream) -> None:
        if self.reputation.is_blocked(peer):
            return
        if not self._readers:
            self.uplink.begin_period(trio.current_time())
        self._readers[stream] = 0
        try:
            await self._answer_requests(peer, stream)
        finally:
            self._count_confirmed()
            del self._readers[stream]
            self._reader_done.notify()

    def _count_confirmed(self) -> None:
        counted = sum(self._readers.values())
        self._readers = {stream: stream.bytes_delivered for stream in self._readers}
        self.uplink.confirmed(sum(self._readers.values()) - counted, trio.current_time())

    async def _answer_requests(self, peer: PeerId, stream: FlowStream) -> None:
        slots = self._lan_slots if is_local(self._transport, peer) else self._internet_slots
        began_s = trio.current_time()
        with UploadSlot(slots, peer) as slot:
            while (request := await self._next_request(peer, stream, WantManifest | WantChunk)) is not None:
                try:
                    if isinstance(request, WantManifest):
                        await send_message(stream, await self.store.manifest(request.blob))
                    else:
                        slot.is_background = self.is_catching_up(peer)
                        await self._send_chunk(slot, stream, request)
                        self._count_confirmed()
                except BlobMissing:
                    await send_message(stream, NotHeld())
        # A reader ends the stream as soon as it has its chunks.
        if (size := stream.bytes_delivered) > MEASURED_BYTES_MIN:
            self.uplink.add(Upload(peer, size, began_s, trio.current_time()))

    async def _answer_range(self, peer: PeerId, stream: FlowStream) -> None:
        """Answer one range request. Ranges are small, so they need no upload slot."""
        if self.reputation.is_blocked(peer):
            return
        request = await self._next_request(peer, stream, WantManifest | WantRange)
        try:
            if isinstance(request, WantManifest):
                await send_message(stream, await self.store.manifest(request.blob))
            elif request is not None:
                chunk = await self._chunk_for(stream, request)
                if part := chunk[request.offset : request.offset + request.size]:
                    await send_message(stream, ChunkFollows(size=len(part)))
                    await self.send(peer, stream, part)
        except BlobMissing:
            await send_message(stream, NotHeld())

    async def _next_request(self, peer: PeerId, stream: FlowStream, kinds: Any) -> Any:
        """Return the next request, or None if the stream has ended or is idle."""
        with trio.move_on_after(STREAM_IDLE_S):
            try:
                depth_max = self._limits.cbor_depth_max
                return await receive_message(stream, kinds, bytes_max=REQUEST_BYTES_MAX, depth_max=depth_max)
            except MalformedMessage as error:
                self.reputation.penalize(peer, "malformed", error.what)
                raise
        return None

    async def _chunk_for(self, stream: FlowStream, request: WantChunk | WantRange) -> Data:
        """Read a chunk. If it cannot be sent at once, copy it so that the blob can be freed. Raises BlobMissing."""
        chunk = await self.store.chunk(request.blob, request.index)
        return chunk if stream.can_send_now(len(chunk)) else bytes(chunk)

    async def _send_chunk(self, slot: UploadSlot, stream: FlowStream, request: WantChunk) -> None:
        await stream.wait_queue_space(chunk_size(request.blob, request.index))
        chunk = await self._chunk_for(stream, request)
        if len(chunk) <= UNQUEUED_BYTES_MAX and not slot.granted:
            await send_message(stream, ChunkFollows(size=len(chunk)))
            return await self.send(slot.peer, stream, chunk)
        sent = 0
        if not slot.granted:
            slot.scheduler.request(slot)
        if slot.granted and (coalesced := self._coalesce_chunks(request, stream)) is not None:
            chunk = coalesced
        count = -(-len(chunk) // CHUNK_BYTES)
        await send_message(stream, ChunksFollow(count=count) if count > 1 else ChunkFollows(size=len(chunk)))
        if not slot.granted:
            keep_alive = bytes(chunk[:KEEP_ALIVE_BYTES_MAX])
            del chunk  # Queued readers must not hold their chunks in memory.
            sent = await self._wait_for_slot(slot, stream, keep_alive)
            try:
                chunk = await self._chunk_for(stream, request)
            except BlobMissing as error:
                raise StreamBroken(f"an announced chunk is no longer available: {error.what}") from error
        timeout_s = self._limits.chunk_turn_s  # A stream also ends if the reader makes no progress.
        with trio.move_on_after(timeout_s):
            await self.send(slot.peer, stream, memoryview(chunk)[sent:])
            slot.chunks_sent += count
            if slot.can_continue and stream.unread:
                return None  # The next request is already waiting, so keep the slot.
            if slot.scheduler.has_waiters:
                with trio.move_on_at(slot.granted_s + SLOT_S_MAX):
                    await stream.wait_consumed()  # Bytes in flight may still be saturating the uplink.
            return slot.end()
        raise StreamBroken(f"the peer did not read a chunk within {timeout_s:g} s")

    def _coalesce_chunks(self, first: WantChunk, stream: FlowStream) -> memoryview | None:
        """Return the chunk and the consecutive ones requested after it, if one frame can carry them right now.

        Consumes their requests. The per-chunk overhead, apart from encryption and hashing, is then paid only once.
        """
        if self._limiter is not None or not stream.can_send_now(2 * CHUNK_BYTES):
            return None
        if (blob_data := self.store.peek(first.blob)) is None:
            return None
        stop, stop_max = first.index + 1, min(first.index + COALESCED_CHUNKS_MAX, chunk_count(first.blob))
        while stop < stop_max and stream.can_send_now((stop + 1 - first.index) * CHUNK_BYTES):
            if not skip_frame(stream, encode_frame(WantChunk(blob=first.blob, index=stop))):
                break
            stop += 1
        return memoryview(blob_data)[first.index * CHUNK_BYTES : stop * CHUNK_BYTES]

    async def _wait_for_slot(self, slot: UploadSlot, stream: FlowStream, keep_alive: bytes) -> int:
        """Send ``keep_alive`` one byte at a time until the slot is granted. Return the number of bytes sent."""
        sent = 0
        latest_s = trio.current_time() + self._limits.chunk_turn_s
        while not await slot.wait_granted(KEEP_ALIVE_S):
            if sent == len(keep_alive) or trio.current_time() > latest_s:
                raise StreamBroken("no upload slot became free in time")
            await self.send(slot.peer, stream, keep_alive[sent : sent + 1])
            sent += 1
        return sent

    async def send(self, peer: PeerId, stream: FlowStream, data: bytes | memoryview) -> None:
        """Send raw bytes within the upload limit, and at a rate that fills no queue. Raises StreamBroken."""
        is_yielding = self.yielder.applies_to(peer)
        while data:
            size = self._part_bytes(len(data), is_yielding=is_yielding)
            part, data = data[:size], memoryview(data)[size:]
            if self._limiter is not None:
                await self._limiter.acquire(len(part))
            if is_yielding:
                await self.yielder.acquire(peer, len(part))
            await send_bytes(stream, part)

    def _part_bytes(self, size: int, *, is_yielding: bool) -> int:
        """At a limited rate, parts are small, so that the reader does not detect a stall."""
        if self._limiter is not None:
            size = max(PACED_WRITE_BYTES, self._limiter.bytes_in(PACED_WRITE_S))
        return min(size, self.yielder.part_bytes() or size) if is_yielding else size
