"""Fetching shards: from several holders at once, and checked chunk by chunk.

Never decides which shard is wanted, and never stores one: ``fetch`` hands the bytes back. Requests are pipelined on one
stream per holder. A chunk is checked as soon as it is complete, and a shard takes no memory before its bytes are here,
whatever size it claims. Once asked for, bytes are read at full speed; a rate limit delays the next request instead (a
receiver that stops reading makes the sender give the stream up).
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
"""Holders one fetch pulls from in parallel; the others stand by."""
SPARE_HOLDER_S = 0.5
"""After so long without an answer from those who would do, one holder more is asked."""
GIVEN_KEPT = 64
"""Shards of which it is remembered who sent them: more than one merge has pieces."""
ASKED_AHEAD_S = 0.25
"""Under a cap, so long before a chunk may come it is asked for: what has to be waited for is on its way by then."""
PACED_PIECE_BYTES, PACED_PIECE_S = 64 << 10, 0.02
"""Whichever is more: beside training, a machine is slow to come back to what waits."""
SIGNS_MAX = 256
"""With more bytes than these of a chunk here, its turn has begun."""


class FetchFailed(GossamerError):
    """No holder delivered the whole shard in time; ``why`` lists what went wrong with each."""


class ShardFetcher:
    """Pulls shards by name. At most ``limits.fetches_max`` run at once; others wait their turn.

    ``reach(peer)`` connects to a peer that is not connected yet, or raises PeerUnreachable.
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
        """Checked bytes received since the start, by holder."""
        self._pulls: Counter[PeerId] = Counter()
        """Streams that are open, by holder."""
        self._jobs: list[Job] = []
        self.kept = KeptChunks(limits)
        self._sources: WeakValueDictionary[PeerId, PartSource] = WeakValueDictionary()
        self._given: deque[tuple[ShardRef, set[PeerId]]] = deque(maxlen=GIVEN_KEPT)

    def progress_of(self, ref: ShardRef) -> tuple[int, set[PeerId]]:
        """Checked bytes of a shard that is not here yet, and who has sent parts of it, of late or now."""
        jobs = [job for job in self._jobs if job.ref == ref]
        given = [givers for done, givers in self._given if done == ref]
        return max((job.received for job in jobs), default=self.kept.size_of(ref)), set().union(
            *given, *(job.givers for job in jobs)
        )

    async def fetch(
        self, ref: ShardRef, holders: Sequence[PeerId], *, timeout_s: float, pacer: Pacer | None = None
    ) -> bytes:
        """The bytes of a shard, as ``fetch_shard`` brings them."""
        shard = await self.fetch_shard(ref, holders, timeout_s=timeout_s, pacer=pacer)
        return bytes(shard.data)

    async def fetch_shard(
        self, ref: ShardRef, holders: Sequence[PeerId], *, timeout_s: float, pacer: Pacer | None = None
    ) -> Shard:
        """A shard, every chunk checked, from as many of ``holders`` as it takes.

        Chunks that arrived outlive the holder that sent them; what it still owed is asked of others. They outlive this
        call too, for a while: where it fails or is cancelled, the next one for the same shard goes on from there.
        ``pacer`` bounds the rate, together with everything else that shares it. Raises FetchFailed.
        """
        if ref.size > self.limits.shard_bytes_max:
            raise FetchFailed(f"a shard of {ref.size} bytes, the limit is {self.limits.shard_bytes_max}")
        usable = [peer for peer in holders if not self.ledger.shuns(peer)]
        self._rng.shuffle(usable)
        job = Job(ref, usable)
        if (beginning := self.kept.take(ref)) is not None:
            job.go_on_from(beginning)
        self._jobs.append(job)
        try:
            with trio.move_on_after(timeout_s) as deadline:
                async with self._slots, trio.open_nursery() as nursery:
                    for number in range(min(len(usable), HOLDERS_AT_ONCE_MAX)):
                        spare = max(number + 1 - job.missing, 0)
                        nursery.start_soon(self._work, job, pacer, nursery, spare)
        finally:
            self._jobs.remove(job)
            self._given.append((ref, job.givers))
            job.leave_to(self.kept)
        if not job.missing:
            assert job.hashes is not None, "no chunk is accepted without"
            return Shard(job.memory, Outline(size=ref.size, chunks=job.hashes), ref)
        if deadline.cancelled_caught:
            job.failures.append(f"not done after {timeout_s:g} s")
        raise FetchFailed(
            f"shard {ref.root.hex()[:12]} of {ref.size} bytes could not be fetched",
            why="; ".join(job.failures) or "nobody is known to hold it",
            fix="it is asked for again when somebody offers it",
        )

    async def _work(self, job: Job, pacer: Pacer | None, everybody: trio.Nursery, spare: int) -> None:
        """Pull from one holder after another until the shard is complete or no holder is left.

        There is a worker for each chunk; those beyond, numbered by ``spare``, only come in where others fail.
        """
        if spare:
            await trio.sleep(spare * SPARE_HOLDER_S)
            while not job.unasked:
                await job.wait_handed_back()
        while job.holders and job.missing:
            # Of many shards that are fetched at once, each holder gives its part.
            peer = min(job.holders, key=self._pulls.__getitem__)
            job.holders.remove(peer)
            self._pulls[peer] += 1
            job.pulls += 1
            try:
                await _Pull(self, job, peer, pacer).run()
            except HolderFailed as failure:
                self.ledger.note(peer, failure.reason, failure.detail)
                job.failures.append(f"{peer}: {failure}")
            except TransportError as error:
                job.failures.append(f"{peer}: {error.what}")
            finally:
                job.pulls -= 1
                self._pulls[peer] -= 1
                self._pulls = +self._pulls  # Without those at zero.
        if not job.missing and len(everybody.child_tasks) > 1:
            everybody.cancel_scope.cancel()

    def part_source(self, peer: PeerId) -> PartSource:
        """``peer`` as one that is asked for parts of chunks, by one fetch at a time."""
        source = self._sources.get(peer)
        if source is None:
            source = self._sources[peer] = PartSource(
                peer, self.transport, self.limits, reach=self.reach, count=self.count_pulled
            )
        return source

    def count_pulled(self, peer: PeerId, size: int) -> None:
        """Credit ``peer`` with ``size`` checked bytes."""
        self.bytes_pulled[peer] += size
        if len(self.bytes_pulled) > self.limits.address_book_max:
            del self.bytes_pulled[min(self.bytes_pulled, key=self.bytes_pulled.__getitem__)]


class _Pull:
    """One stream to one holder: requests go ahead of the bytes, which come back in the order asked."""

    def __init__(self, fetcher: ShardFetcher, job: Job, peer: PeerId, pacer: Pacer | None) -> None:
        self._fetcher = fetcher
        self._limits = fetcher.limits
        self._job = job
        self._peer = peer
        self._pacer = pacer
        self._owed: deque[int] = deque()

    async def run(self) -> None:
        """Pull until the shard is complete. Raises HolderFailed or TransportError; what was owed is handed back."""
        fetcher, job, peer = self._fetcher, self._job, self._peer
        await fetcher.reach(peer)
        if await fetcher.transport.portion(peer) is not None:
            # Who does not know parts has whole chunks.
            with contextlib.suppress(ProtocolUnsupported):
                await PartPull(fetcher.part_source(peer), job, self._pacer).run()
            if not job.missing:
                return
        stream = await self._fetcher.transport.open_stream(self._peer, SHARD_PROTOCOL)
        try:
            with contextlib.closing(stream):
                await self._pull(stream)
        except MalformedMessage as error:
            raise HolderFailed("malformed", error.what) from error
        except (StreamBroken, trio.BrokenResourceError) as error:
            if not stream.agreed:  # It has begun nothing that it could break off.
                raise StreamBroken(f"no answer: {error}") from error
            raise HolderFailed("broken", str(error)) from error
        finally:
            self._job.hand_back(self._owed)

    async def _pull(self, stream: FlowStream) -> None:
        job = self._job
        if job.contested:
            # The first to answer is asked first, and one that does not answer keeps no chunk from the others.
            await stream.wait_agreed()
        outline_owed = job.hashes is None and chunk_count(job.ref) > 1
        if outline_owed:
            await send_message(stream, WantOutline(shard=job.ref))
        while job.missing:
            await self._ask(stream)
            await stream.wait_agreed()  # What a holder owes falls due from its first answer on.
            if outline_owed:
                job.accept_outline(await self._receive_outline(stream))
                outline_owed = False
            elif self._owed:
                await self._receive_owed(stream)
            elif job.unasked and self._pacer is not None:
                await trio.sleep(max(0.0, self._pacer.delay_s() - _ahead_s(self._pacer)))
            else:
                await job.wait_handed_back()

    async def _ask(self, stream: FlowStream) -> None:
        """Keep chunks in flight. Where the window holds more of them, several are asked for at a time."""
        job, pacer = self._job, self._pacer
        stream.expect_much()
        least, fitting = self._limits.chunks_in_flight_per_peer, stream.window_bytes // CHUNK_BYTES
        if len(self._owed) >= max(least, fitting - least):
            return
        if pacer is not None and pacer.delay_s() > _ahead_s(pacer):
            return
        requests = []
        while job.unasked and len(self._owed) < max(least, fitting - 1):
            if pacer is not None:
                if pacer.delay_s() > ASKED_AHEAD_S:
                    break
                pacer.spend(chunk_size(job.ref, job.unasked[0]))
            self._owed.append(job.unasked.popleft())
            requests.append(frame_of(WantChunk(shard=job.ref, index=self._owed[-1])))
        if requests:
            await send_frame(stream, b"".join(requests))

    async def _receive_outline(self, stream: FlowStream) -> Outline:
        with trio.move_on_after(self._limits.chunk_stall_s):
            reply = await receive_message(stream, Outline | NotHeld, bytes_max=OUTLINE_BYTES_MAX)
            if isinstance(reply, Outline):
                return reply
            self._refuse(reply)
        raise HolderFailed("stall", "no outline in time")

    async def _receive_owed(self, stream: FlowStream) -> None:
        """Chunk after chunk while any is owed, all under one deadline that is moved: a new one for each costs more."""
        with trio.move_on_after(min(self._limits.chunk_turn_s, self._limits.chunk_stall_s)) as patience:
            while self._owed:
                first = self._owed[0]
                for index in range(first, first + await self._receive_next(stream, patience)):
                    self._job.accept_chunk(index, self._peer)
                    self._owed.popleft()
                    self._fetcher.count_pulled(self._peer, chunk_size(self._job.ref, index))
                await self._ask(stream)
        if patience.cancelled_caught:
            raise HolderFailed("stall", f"chunk {first} came too slowly")

    async def _receive_next(self, stream: FlowStream, patience: trio.CancelScope) -> int:
        """Put the chunks of one reply in their place, and return how many they are.

        Within ``chunk_timeout_s`` of their turn, with no pause above ``chunk_stall_s``.
        """
        due_s, filled = trio.current_time(), 0
        latest_s = due_s + self._limits.chunk_turn_s
        waiting = True
        renew(patience, self._limits.chunk_stall_s, latest_s=latest_s)
        chunks = await self._receive_announcement(stream)
        place = self._job.place_of(self._owed[0], chunks)
        while filled < len(place):
            renew(patience, self._limits.chunk_stall_s, latest_s=latest_s)
            if not (count := await stream.receive_into(place[filled:])):
                raise StreamBroken(f"the stream ended {len(place) - filled} bytes early")
            filled += count
            if waiting and filled > SIGNS_MAX:
                waiting = False
                latest_s = trio.current_time() + self._limits.chunk_timeout_s
            elif waiting and trio.current_time() - due_s > self._limits.chunk_timeout_s:
                self._leave_if_others_would_do()
        return chunks

    async def _receive_announcement(self, stream: FlowStream) -> int:
        """How many of the chunks that are owed follow."""
        first = self._owed[0]
        reply = await receive_message(
            stream, ChunkFollows | ChunksFollow | NotHeld, bytes_max=REQUEST_BYTES_MAX
        )
        if isinstance(reply, ChunksFollow):
            if list(self._owed)[: reply.count] != list(range(first, first + reply.count)):
                raise HolderFailed("malformed", f"{reply.count} chunks in a row, which were not asked for")
            return reply.count
        if not isinstance(reply, ChunkFollows):
            self._refuse(reply)
        if reply.size != (size := chunk_size(self._job.ref, first)):
            raise HolderFailed("malformed", f"{reply.size} bytes for a chunk of {size}")
        return 1

    def _leave_if_others_would_do(self) -> None:
        """A holder that serves others first is no fault of its own, and the only one is worth waiting for."""
        if self._job.holders or self._job.pulls > 1:
            raise PeerUnreachable("it serves others first")

    def _refuse(self, reply: NotHeld | None) -> NoReturn:
        if reply is None:
            raise StreamBroken("the holder closed the stream")
        raise HolderFailed("not-held", "does not hold the shard")


def _ahead_s(pacer: Pacer) -> float:
    """So long before a chunk may come, asking begins: later under a high cap, so that whole runs are asked for."""
    is_high = pacer.worth(ASKED_AHEAD_S / 2) >= RUN_CHUNKS_MAX * CHUNK_BYTES
    return ASKED_AHEAD_S / 2 if is_high else ASKED_AHEAD_S
