"""Coalescing consecutive chunks into one reply, over a real socket. The clock is frozen, so the link counts as fast."""

import contextlib
import random
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from gossamer.common.errors import StreamBroken
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher, FetchFailed
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.blobs.messages import CHUNK_BYTES, ChunksFollow, WantChunk, WantManifest
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.attackers import CorruptingStore
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import encode_frame, receive_exactly, receive_message, send_message
from gossamer.p2p.transport import PeerId
from tests.gossip.world import IDENTITIES, MemoryDisk
from tests.p2p.libp2p.mux.bulk_sessions import SessionPair, connected

pytestmark = pytest.mark.usefixtures("mock_clock")

HOLDER, SEEKER = (identity.peer for identity in IDENTITIES[:2])
DATA = random.Random(0).randbytes(9 * CHUNK_BYTES + 100_000)
BLOB = Blob.of(DATA)
Holder = Callable[[PeerId, FlowStream], Awaitable[None]]


async def honest(*, cache_bytes: int = 1 << 30) -> Holder:
    store = BlobStore(MemoryDisk(), quota_bytes=1 << 30, cache_bytes=cache_bytes)
    await store.put(BLOB)
    return serving(store)


def serving(store: Any) -> Holder:
    transport: Any = SimpleNamespace(host_of=lambda _: None)
    return BlobServer(transport=transport, store=store, reputation=PeerReputation())._answer_stream


async def fetched(
    line: SessionPair, holder: Holder, limiter: RateLimiter | None = None
) -> bytes | FetchFailed:
    await line.fast_stream()
    line.sending.bulk_frames = 0
    outward, inward = await line.stream()
    transport: Any = SimpleNamespace(
        open_stream=AsyncMock(return_value=inward), request_size=AsyncMock(return_value=None)
    )
    fetcher = BlobFetcher(
        transport=transport,
        reputation=PeerReputation(),
        limits=Limits(),
        rng=random.Random(1),
        reach=AsyncMock(),
    )

    async def serve() -> None:
        with contextlib.suppress(StreamBroken, trio.BrokenResourceError):
            await holder(SEEKER, outward)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        try:
            return await fetcher.fetch(BLOB.ref, [HOLDER], timeout_s=60, limiter=limiter)
        except FetchFailed as failure:
            return failure
        finally:
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("cap", [None, 100e6])
async def test_blob_in_memory_is_sent_four_chunks_at_a_time(cap: float | None) -> None:
    async with connected() as line:
        assert await fetched(line, await honest(), cap and RateLimiter(cap)) == DATA
        assert line.sending.bulk_frames == 3


async def test_blob_on_disk_is_sent_chunk_by_chunk() -> None:
    async with connected() as line:
        assert await fetched(line, await honest(cache_bytes=0)) == DATA
        assert line.sending.bulk_frames == 10


async def test_simulated_attacker_corrupts_a_blob_that_could_be_coalesced() -> None:
    store = BlobStore(MemoryDisk(), quota_bytes=1 << 30, cache_bytes=1 << 30)
    await store.put(BLOB)
    async with connected() as line:
        failure = await fetched(line, serving(CorruptingStore(store)))
        assert isinstance(failure, FetchFailed)
        assert "does not match its hash" in failure.why


async def test_chunks_are_not_coalesced_for_a_reader_without_support(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.p2p.libp2p.mux.yamux.LONG", 0)
    async with connected() as line:
        assert await fetched(line, await honest()) == DATA
        assert line.sending.bulk_frames == 10


async def test_only_consecutive_requests_are_coalesced() -> None:
    async with connected() as line, trio.open_nursery() as nursery:
        outward, inward = await line.fast_stream()
        nursery.start_soon(await honest(), SEEKER, outward)
        await inward.send_all(
            b"".join(encode_frame(WantChunk(blob=BLOB.ref, index=n)) for n in (1, 2, 8, 9, 10))
        )
        for first in (1, 8):
            assert await receive_message(inward, ChunksFollow, bytes_max=100) == ChunksFollow(count=2)
            expected = DATA[first * CHUNK_BYTES : (first + 2) * CHUNK_BYTES]
            assert await receive_exactly(inward, len(expected)) == expected
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("wrong", "why"), [(6 * CHUNK_BYTES, "chunk 6 does not match"), (None, "not asked for")]
)
async def test_coalesced_chunks_must_be_valid_and_requested(wrong: int | None, why: str) -> None:
    data = bytearray(DATA)
    if wrong is not None:
        data[wrong] ^= 1

    async def always_four(_: PeerId, stream: FlowStream) -> None:
        await receive_message(stream, WantManifest, bytes_max=1024)
        await send_message(stream, BLOB.manifest)
        for start in range(0, len(data), 4 * CHUNK_BYTES):
            await send_message(stream, ChunksFollow(count=4))
            await stream.send_all(data[start : start + 4 * CHUNK_BYTES])

    async with connected() as line:
        failure = await fetched(line, always_four)
    assert isinstance(failure, FetchFailed)
    assert why in failure.why
