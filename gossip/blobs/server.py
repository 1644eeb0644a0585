"""Serve blobs to peers, with a limited number of concurrent uploads.

Requests are pipelined on one stream, and a chunk's bytes are sent outside frames. If the uplink cannot serve
all readers at once, they queue for upload slots (``gossip.blobs.upload_slots``). A queued reader is sent the
first bytes of its chunk one at a time as keep-alives.
"""

from __future__ import annotations

from typing import Any

import trio

from gossamer.common.buffers import Data
from gossamer.common.errors import MalformedMessage, StreamBroken
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.address_ranges import is_routed
from gossamer.gossip.blobs.fetcher import PACED_PIECE_BYTES, PACED_PIECE_S, SIGNS_MAX
from gossamer.gossip.blobs.manifests import ShardMissing, chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    CHUNK_BYTES,
    PARTS_PROTOCOL,
    REQUEST_BYTES_MAX,
    RUN_CHUNKS_MAX,
    SHARD_PROTOCOL,
    ChunkFollows,
    ChunksFollow,
    NotHeld,
    WantChunk,
    WantOutline,
    WantPart,
)
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.blobs.upload_slots import ServingTurns, Turn
from gossamer.gossip.progress import Progress
from gossamer.gossip.reputation import PeerLedger
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import frame_of, receive_message, send_message, skip_frame
from gossamer.p2p.transport import PeerId, Transport

TURNLESS_BYTES_MAX = 64 << 10
"""Chunks up to this size are sent without an upload slot, because queueing would cost more than it saves."""
SIGN_EVERY_S = 3.0
"""The interval between keep-alive bytes. It must be well below ``chunk_stall_s``."""
STREAM_IDLE_S = 60.0
"""The server closes a stream after this long without a request."""


class ShardServer:
    """Answers requests for manifests and chunks from the store, in the order in which they arrive on a stream."""

    def __init__(
        self,
        *,
        transport: Transport,
        store: ShardStore,
        ledger: PeerLedger,
        pacer: Pacer | None = None,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self._transport = transport
        self.store = store
        self.ledger = ledger
        self._serving = False
        self._readers = 0
        self._reader_done = Progress()
        self._pacer = pacer
        self._limits = limits
        self._lan_slots, self._internet_slots = ServingTurns(), ServingTurns()
        """Local and remote readers have separate slots: the speed of the LAN says nothing about that of the uplink."""

    def serve(self) -> None:
        """Start answering requests. Further calls have no effect."""
        if not self._serving:
            self._transport.serve(SHARD_PROTOCOL, self._answer_stream)
            self._transport.serve(PARTS_PROTOCOL, self._answer_part)
        self._serving = True

    async def wait_idle(self) -> None:
        while self._readers:
            await self._reader_done.wait()

    async def _answer_stream(self, peer: PeerId, stream: FlowStream) -> None:
        if self.ledger.shuns(peer):
            return
        self._readers += 1
        try:
            await self._answer_requests(peer, stream)
        finally:
            self._readers -= 1
            self._reader_done.made()

    async def _answer_requests(self, peer: PeerId, stream: FlowStream) -> None:
        host = self._transport.host_of(peer)
        is_local = host is not None and not is_routed(host)
        with Turn(self._lan_slots if is_local else self._internet_slots, peer) as slot:
            while (request := await self._next_request(peer, stream, WantOutline | WantChunk)) is not None:
                try:
                    if isinstance(request, WantOutline):
                        await send_message(stream, await self.store.outline(request.shard))
                    else:
                        await self._send_chunk(slot, stream, request)
                except ShardMissing:
                    await send_message(stream, NotHeld())

    async def _answer_part(self, peer: PeerId, stream: FlowStream) -> None:
        """Answer one range request. Ranges are small, so they need no upload slot."""
        if self.ledger.shuns(peer):
            return
        request = await self._next_request(peer, stream, WantOutline | WantPart)
        try:
            if isinstance(request, WantOutline):
                await send_message(stream, await self.store.outline(request.shard))
            elif request is not None:
                chunk = await self._chunk_for(stream, request)
                if part := chunk[request.offset : request.offset + request.size]:
                    await send_message(stream, ChunkFollows(size=len(part)))
                    await self._send(stream, part)
        except ShardMissing:
            await send_message(stream, NotHeld())

    async def _next_request(self, peer: PeerId, stream: FlowStream, kinds: Any) -> Any:
        """Return the next request, or None if the stream has ended or is idle."""
        with trio.move_on_after(STREAM_IDLE_S):
            try:
                return await receive_message(stream, kinds, bytes_max=REQUEST_BYTES_MAX)
            except MalformedMessage as error:
                self.ledger.note(peer, "malformed", error.what)
                raise
        return None

    async def _chunk_for(self, stream: FlowStream, request: WantChunk | WantPart) -> Data:
        """Read a chunk. If it cannot be sent at once, copy it so that the blob can be freed. Raises BlobMissing."""
        chunk = await self.store.chunk(request.shard, request.index)
        return chunk if stream.takes(len(chunk)) else bytes(chunk)

    async def _send_chunk(self, slot: Turn, stream: FlowStream, request: WantChunk) -> None:
        await stream.wait_turn(chunk_size(request.shard, request.index))
        chunk = await self._chunk_for(stream, request)
        if len(chunk) <= TURNLESS_BYTES_MAX and not slot.begun:
            await send_message(stream, ChunkFollows(size=len(chunk)))
            return await self._send(stream, chunk)
        sent = 0
        if not slot.begun:
            slot.turns.ask(slot)
        if slot.begun and (run := self._coalesce_chunks(request, stream)) is not None:
            chunk = run
        count = -(-len(chunk) // CHUNK_BYTES)
        await send_message(stream, ChunksFollow(count=count) if count > 1 else ChunkFollows(size=len(chunk)))
        if not slot.begun:
            keep_alive = bytes(chunk[:SIGNS_MAX])
            del chunk  # Queued readers must not hold their chunks in memory.
            sent = await self._wait_for_slot(slot, stream, keep_alive)
            try:
                chunk = await self._chunk_for(stream, request)
            except ShardMissing as error:
                raise StreamBroken(f"an announced chunk is no longer available: {error.what}") from error
        timeout_s = self._limits.chunk_timeout_s
        with trio.move_on_after(timeout_s):
            await self._send(stream, memoryview(chunk)[sent:])
            slot.chunks_sent += count
            if slot.goes_on and stream.unread:
                return None  # The next request is already waiting, so keep the slot.
            if slot.turns.wanted:
                await stream.wait_taken()  # Bytes in flight may still be saturating the uplink.
            return slot.end()
        raise StreamBroken(f"the peer did not read a chunk within {timeout_s:g} s")

    def _coalesce_chunks(self, first: WantChunk, stream: FlowStream) -> memoryview | None:
        """Return the chunk and the consecutive ones requested after it, if they can be sent in one frame right now.

        Consumes their requests. The per-chunk overhead, apart from encryption and hashing, is then paid only once.
        """
        if self._pacer is not None or not stream.takes(2 * CHUNK_BYTES):
            return None
        if (blob_data := self.store.at_hand(first.shard)) is None:
            return None
        stop, stop_max = first.index + 1, min(first.index + RUN_CHUNKS_MAX, chunk_count(first.shard))
        while stop < stop_max and stream.takes((stop + 1 - first.index) * CHUNK_BYTES):
            if not skip_frame(stream, frame_of(WantChunk(shard=first.shard, index=stop))):
                break
            stop += 1
        return memoryview(blob_data)[first.index * CHUNK_BYTES : stop * CHUNK_BYTES]

    async def _wait_for_slot(self, slot: Turn, stream: FlowStream, keep_alive: bytes) -> int:
        """Send ``keep_alive`` one byte at a time until the slot is granted. Return the number of bytes sent."""
        sent = 0
        latest_s = trio.current_time() + self._limits.chunk_turn_s
        while not await slot.wait_begun(SIGN_EVERY_S):
            if sent == len(keep_alive) or trio.current_time() > latest_s:
                raise StreamBroken("no upload slot became free in time")
            await self._send(stream, keep_alive[sent : sent + 1])
            sent += 1
        return sent

    async def _send(self, stream: FlowStream, data: bytes | memoryview) -> None:
        # Under a rate limit, send small parts so that the reader does not detect a stall.
        step = len(data)
        if self._pacer is not None:
            step = max(PACED_PIECE_BYTES, self._pacer.worth(PACED_PIECE_S))
        for offset in range(0, len(data), step):
            part = data[offset : offset + step]
            if self._pacer is not None:
                await self._pacer.wait_to_spend(len(part))
            try:
                if not stream.send_now(part):
                    await stream.send_all(part)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise StreamBroken(f"could not send: {error}") from error
