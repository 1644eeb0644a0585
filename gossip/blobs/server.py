"""Serving shards: chunks are sent to whoever asks, a few peers at a time.

Requests come pipelined on one stream, and a chunk's bytes travel outside frames. Where a line does not carry all who
ask, they take turns (``gossip.blobs.upload_slots``): who waits is sent the first bytes of its chunk one by one, as
signs of life.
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
"""Smaller chunks are sent at once: a turn would cost more than it saves."""
SIGN_EVERY_S = 3.0
"""Between the bytes for those who wait; well below ``chunk_stall_s``."""
STREAM_IDLE_S = 60.0
"""A stream on which nothing is asked for this long is closed by the server."""


# --- serving ----------------------------------------------------------------------------------------------------


class ShardServer:
    """Answers WantOutline and WantChunk from the store, many per stream, in the order asked."""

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
        """Whoever is shunned by it is not answered."""
        self._serving = False
        self._readers = 0
        """Streams that are being answered."""
        self._reader_done = Progress()
        self._pacer = pacer
        self._limits = limits
        self._near, self._far = ServingTurns(), ServingTurns()
        """Of readers on networks of our own, and of those behind the line to the internet, which is slower by far: how
        quick the one is says nothing of the other."""

    def serve(self) -> None:
        """Start answering, unless that has begun."""
        if not self._serving:
            self._transport.serve(SHARD_PROTOCOL, self._answer_stream)
            self._transport.serve(PARTS_PROTOCOL, self._answer_part)
        self._serving = True

    async def wait_idle(self) -> None:
        """Return once no peer is fetching from this node."""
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
        near = host is not None and not is_routed(host)
        with Turn(self._near if near else self._far, peer) as turn:
            while (request := await self._next_request(peer, stream, WantOutline | WantChunk)) is not None:
                try:
                    if isinstance(request, WantOutline):
                        await send_message(stream, await self.store.outline(request.shard))
                    else:
                        await self._send_chunk(turn, stream, request)
                except ShardMissing:
                    await send_message(stream, NotHeld())

    async def _answer_part(self, peer: PeerId, stream: FlowStream) -> None:
        """One question, so little that it takes no turn."""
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
        """None where nothing is asked any more."""
        with trio.move_on_after(STREAM_IDLE_S):
            try:
                return await receive_message(stream, kinds, bytes_max=REQUEST_BYTES_MAX)
            except MalformedMessage as error:
                self.ledger.note(peer, "malformed", error.what)
                raise
        return None

    async def _chunk_for(self, stream: FlowStream, request: WantChunk | WantPart) -> Data:
        """A copy where it has to wait for its reader, so that the store can let go of the rest. Raises ShardMissing."""
        chunk = await self.store.chunk(request.shard, request.index)
        return chunk if stream.takes(len(chunk)) else bytes(chunk)

    async def _send_chunk(self, turn: Turn, stream: FlowStream, request: WantChunk) -> None:
        await stream.wait_turn(chunk_size(request.shard, request.index))
        chunk = await self._chunk_for(stream, request)
        if len(chunk) <= TURNLESS_BYTES_MAX and not turn.begun:
            await send_message(stream, ChunkFollows(size=len(chunk)))
            return await self._send(stream, chunk)
        told = 0
        if not turn.begun:
            turn.turns.ask(turn)
        if turn.begun and (run := self._run_from(request, stream)) is not None:
            chunk = run
        count = -(-len(chunk) // CHUNK_BYTES)
        await send_message(stream, ChunksFollow(count=count) if count > 1 else ChunkFollows(size=len(chunk)))
        if not turn.begun:
            signs = bytes(chunk[:SIGNS_MAX])
            del chunk  # However many wait, only what is being sent is in memory.
            told = await self._wait_for(turn, stream, signs)
            try:
                chunk = await self._chunk_for(stream, request)
            except ShardMissing as error:
                raise StreamBroken(f"a chunk was announced and is gone: {error.what}") from error
        timeout_s = self._limits.chunk_timeout_s
        with trio.move_on_after(timeout_s):
            await self._send(stream, memoryview(chunk)[told:])
            turn.chunks_sent += count
            if turn.goes_on and stream.unread:
                return None  # The next one is asked for already.
            if turn.turns.wanted:
                await stream.wait_taken()  # What has left may still fill the line.
            return turn.end()
        raise StreamBroken(f"the peer did not read a chunk within {timeout_s:g} s")

    def _run_from(self, first: WantChunk, stream: FlowStream) -> memoryview | None:
        """That chunk with those after it that were asked for next, if they can leave in one frame now.

        Their requests are read. What a chunk costs beside cipher and hash is spent once for all of them.
        """
        if self._pacer is not None or not stream.takes(2 * CHUNK_BYTES):
            return None
        if (whole := self.store.at_hand(first.shard)) is None:
            return None
        stop, most = first.index + 1, min(first.index + RUN_CHUNKS_MAX, chunk_count(first.shard))
        while stop < most and stream.takes((stop + 1 - first.index) * CHUNK_BYTES):
            if not skip_frame(stream, frame_of(WantChunk(shard=first.shard, index=stop))):
                break
            stop += 1
        return memoryview(whole)[first.index * CHUNK_BYTES : stop * CHUNK_BYTES]

    async def _wait_for(self, turn: Turn, stream: FlowStream, signs: bytes) -> int:
        """Send one byte of ``signs`` after the other until it is ``turn``; returns how many."""
        told = 0
        latest_s = trio.current_time() + self._limits.chunk_turn_s
        while not await turn.wait_begun(SIGN_EVERY_S):
            if told == len(signs) or trio.current_time() > latest_s:
                raise StreamBroken("too many others are served")
            await self._send(stream, signs[told : told + 1])
            told += 1
        return told

    async def _send(self, stream: FlowStream, data: bytes | memoryview) -> None:
        # Under a rate limit a chunk leaves in small pieces, so that nobody waits long enough to call it a stall.
        step = len(data)
        if self._pacer is not None:
            step = max(PACED_PIECE_BYTES, self._pacer.worth(PACED_PIECE_S))
        for offset in range(0, len(data), step):
            piece = data[offset : offset + step]
            if self._pacer is not None:
                await self._pacer.wait_to_spend(len(piece))
            try:
                if not stream.send_now(piece):
                    await stream.send_all(piece)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise StreamBroken(f"could not send: {error}") from error
