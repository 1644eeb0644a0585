"""Pulling chunks part by part, from a holder behind a relay that cuts connections after little (PARTS_PROTOCOL).

Owns the questions to one such holder, on one connection after another: each part is so small that it fits into what the
relay still carries, one is asked for at a time, and what has arrived when a connection is cut all the same is kept and
not asked for again. Making the next connection is the transport's.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TypeVar

import trio

from gossamer.common.errors import MalformedMessage, ProtocolUnsupported, StreamBroken, TransportError
from gossamer.common.idle_timeout import renew
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.blobs.download import HolderFailed, Job
from gossamer.gossip.blobs.manifests import chunk_count, chunk_size
from gossamer.gossip.blobs.messages import (
    OUTLINE_BYTES_MAX,
    PART_BYTES_MAX,
    PARTS_PROTOCOL,
    REQUEST_BYTES_MAX,
    ChunkFollows,
    NotHeld,
    Outline,
    WantOutline,
    WantPart,
)
from gossamer.gossip.messages import Message
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId, Transport

TRIES_MAX = 4
"""Questions in a row that may bring nothing before a holder is given up."""
AGAIN_S = 0.5
"""After the first of them, and as much more after each other."""

T = TypeVar("T")


class PartSource:
    """One holder, shared by all fetches that pull from it: they take turns, or the relay would cut them off."""

    def __init__(
        self,
        peer: PeerId,
        transport: Transport,
        limits: Limits,
        *,
        reach: Callable[[PeerId], Awaitable[None]],
        count: Callable[[PeerId, int], None],
    ) -> None:
        """``count`` hears of checked bytes."""
        self.peer = peer
        self.count = count
        self._transport = transport
        self._limits = limits
        self._reach = reach
        self._turn = trio.Lock()

    async def narrow(self) -> bool:
        """Whether the way to it is one that is cut after little. Raises PeerUnreachable."""
        await self._reach(self.peer)
        return await self._transport.portion(self.peer) is not None

    async def outline(self, want: WantOutline) -> Outline:
        """Raises HolderFailed or TransportError."""
        async with self._turn:
            await self._reach(self.peer)
            async with self._asked(want) as (stream, _):
                reply = await receive_message(stream, Outline | NotHeld, bytes_max=OUTLINE_BYTES_MAX)
                if isinstance(reply, Outline):
                    return reply
                raise _refusal(reply)

    async def add_part(self, want: Callable[[int], WantPart], data: bytearray) -> None:
        """Ask for what ``want(bytes at most)`` says, and add what comes of it to ``data``, piece by piece."""
        async with self._turn:
            await self._reach(self.peer)
            request = want(await self._transport.portion(self.peer) or PART_BYTES_MAX)
            async with self._asked(request) as (stream, patience):
                reply = await receive_message(stream, ChunkFollows | NotHeld, bytes_max=REQUEST_BYTES_MAX)
                if not isinstance(reply, ChunkFollows):
                    raise _refusal(reply)
                if reply.size != request.size:
                    raise HolderFailed("malformed", f"{reply.size} bytes for a part of {request.size}")
                latest_s = trio.current_time() + self._limits.chunk_timeout_s
                missing = reply.size
                while missing:
                    renew(patience, self._limits.chunk_stall_s, latest_s=latest_s)
                    if not (piece := await stream.receive_some(missing)):
                        raise StreamBroken(f"the stream ended {missing} bytes early")
                    data += piece
                    missing -= len(piece)

    @contextlib.asynccontextmanager
    async def _asked(self, request: Message) -> AsyncIterator[tuple[FlowStream, trio.CancelScope]]:
        """The stream on which ``request`` is answered, and the patience for that."""
        stream = await self._transport.open_stream(self.peer, PARTS_PROTOCOL)
        try:
            with contextlib.closing(stream), trio.move_on_after(self._limits.chunk_stall_s) as patience:
                await send_message(stream, request)
                yield stream, patience
        except MalformedMessage as error:
            raise HolderFailed("malformed", error.what) from error
        except trio.BrokenResourceError as error:
            raise StreamBroken(str(error)) from error
        if patience.cancelled_caught:
            raise StreamBroken("no answer in time")


class PartPull:
    """One fetch from one holder."""

    def __init__(self, source: PartSource, job: Job, pacer: Pacer | None) -> None:
        self._source = source
        self._job = job
        self._pacer = pacer

    async def run(self) -> None:
        """Pull until the shard is complete, or the holder is connected by a better way.

        Raises HolderFailed or TransportError; what was owed is handed back.
        """
        job, source = self._job, self._source
        if job.hashes is None and chunk_count(job.ref) > 1:
            job.accept_outline(await _persist(partial(source.outline, WantOutline(shard=job.ref))))
        while job.missing and await source.narrow():
            if not job.unasked:
                await job.wait_handed_back()
                continue
            owed = [job.unasked.popleft()]
            try:
                chunk = await self._chunk(owed[0])
                job.place_of(owed[0])[:] = chunk
                job.accept_chunk(owed[0], source.peer)
                source.count(source.peer, len(chunk))
                owed.clear()
            finally:
                job.hand_back(owed)

    async def _chunk(self, index: int) -> bytes:
        """The rest of a chunk of which some may be here, over as many connections as it takes."""
        size, data = chunk_size(self._job.ref, index), self._job.begun(index, self._source.peer)

        def want(portion: int) -> WantPart:
            most = min(size - len(data), portion, PART_BYTES_MAX)
            return WantPart(shard=self._job.ref, index=index, offset=len(data), size=most)

        while len(data) < size:
            before = len(data)
            if self._pacer is not None:
                await trio.sleep(self._pacer.delay_s())
            try:
                await _persist(partial(self._source.add_part, want, data), partial(len, data))
            finally:
                if self._pacer is not None:
                    self._pacer.spend(len(data) - before)
        return bytes(data)


async def _persist(ask: Callable[[], Awaitable[T]], arrived: Callable[[], int] = lambda: 0) -> T:
    """What ``ask`` returns, though connections end under it; raises as it does once it brings nothing any more."""
    failures = 0
    while True:
        before = arrived()
        try:
            return await ask()
        except ProtocolUnsupported:
            raise
        except TransportError:
            failures = 0 if arrived() > before else failures + 1
            if failures == TRIES_MAX:
                raise
            await trio.sleep(failures * AGAIN_S)


def _refusal(reply: object) -> Exception:
    if reply is None:
        return StreamBroken("the holder closed the stream")
    return HolderFailed("not-held", "does not hold the shard")
