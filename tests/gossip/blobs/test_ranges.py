"""Fetching blobs through a relay with a data limit: bytes that have arrived are never requested again."""

import contextlib
import random
from collections.abc import AsyncIterator

import pytest
import trio
from blake3 import blake3

from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.fetcher import BlobFetcher, FetchFailed
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.blobs.messages import (
    CHUNK_BYTES,
    RANGE_PROTOCOL,
    REQUEST_BYTES_MAX,
    ChunkFollows,
    WantManifest,
    WantRange,
)
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import LinkModel, SimHost, SimNetwork, open_sim_network
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerId
from tests.gossip.world import IDENTITIES, MemoryDisk

SEEKER, HOLDER, OTHER = (identity.peer for identity in IDENTITIES[:3])
PORTION = 16 << 10
SMALL = blake3(b"small").digest(length=200_000)
LARGE = blake3(b"large").digest(length=CHUNK_BYTES + 100_000)


class LimitedSeeker:
    """A fetching node whose connections are cut after every ``cut_after`` bytes received."""

    def __init__(self, network: SimNetwork, host: SimHost, cut_after: int) -> None:
        self.network, self.host, self.cut_after = network, host, cut_after
        self.cuts = 0
        self.limited = True
        self.reputation = PeerReputation()
        self.fetcher = BlobFetcher(
            transport=host,
            reputation=self.reputation,
            limits=Limits(),
            rng=random.Random(5),
            reach=self._reach,
        )
        host.request_size = self._portion  # type: ignore[method-assign]

    async def _portion(self, peer: PeerId) -> int | None:
        return PORTION if self.limited else None

    async def _reach(self, peer: PeerId) -> None:
        await self.host.connect(self.network.hosts[peer].local)

    async def cut(self) -> None:
        """Cut the connections until cancelled."""
        cut_at = self.cut_after
        while True:
            await trio.sleep(0.005)
            if self.host.meter.bytes_received >= cut_at:
                cut_at = self.host.meter.bytes_received + self.cut_after
                self.cuts += 1
                self.network.break_all(SEEKER)


@contextlib.asynccontextmanager
async def limited_world(*, cut_after: int = 60_000) -> AsyncIterator[LimitedSeeker]:
    link = LinkModel(latency_s=0.01, bytes_per_s=1e6)
    async with (
        open_sim_network(random.Random(1), link=link) as network,
        network.open_host(SEEKER) as host,
        network.open_host(HOLDER) as holder,
        trio.open_nursery() as nursery,
    ):
        store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        await store.put(SMALL)
        await store.put(LARGE)
        BlobServer(transport=holder, store=store, reputation=PeerReputation()).serve()
        seeker = LimitedSeeker(network, host, cut_after)
        nursery.start_soon(seeker.cut)
        yield seeker
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["one chunk", "two chunks"])
async def test_blob_is_fetched_over_many_short_connections(
    autojump_clock: trio.abc.Clock, data: bytes
) -> None:
    ref, _ = await manifest_of(data)
    async with limited_world() as seeker:
        assert await seeker.fetcher.fetch(ref, [HOLDER], timeout_s=600) == data
        assert seeker.cuts >= len(data) // (60_000 + 2 * PORTION)
        received = seeker.host.meter.bytes_received
        # Each cut wastes at most one range.
        assert received < len(data) + seeker.cuts * PORTION + 0.05 * len(data)
        assert not seeker.reputation.refusals, "the holder is not penalized for the relay"


async def test_partial_chunk_survives_a_failed_fetch(autojump_clock: trio.abc.Clock) -> None:
    ref, _ = await manifest_of(SMALL)
    async with limited_world(cut_after=1 << 30) as seeker:
        with pytest.raises(FetchFailed):
            await seeker.fetcher.fetch(ref, [HOLDER], timeout_s=0.25)
        before = seeker.host.meter.bytes_received
        assert 3 * PORTION < before < len(SMALL)
        assert await seeker.fetcher.fetch(ref, [HOLDER], timeout_s=600) == SMALL
        assert seeker.host.meter.bytes_received < len(SMALL) + 2 * PORTION


async def test_concurrent_fetches_use_one_stream_at_a_time(autojump_clock: trio.abc.Clock) -> None:
    refs = [(await manifest_of(data))[0] for data in (SMALL, LARGE)]
    opened, most_open = 0, 0
    async with limited_world() as seeker:
        open_stream = seeker.host.open_stream

        async def counted(peer: PeerId, protocol: str) -> FlowStream:
            nonlocal opened, most_open
            stream = await open_stream(peer, protocol)  # type: ignore[arg-type]
            opened += 1
            most_open = max(most_open, sum(len(side.streams) for side in seeker.host.endpoints()))
            return stream

        seeker.host.open_stream = counted  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            for ref in refs:
                nursery.start_soon(lambda ref=ref: seeker.fetcher.fetch(ref, [HOLDER], timeout_s=600))
        assert opened > (len(SMALL) + len(LARGE)) // PORTION
        assert most_open == 1


async def test_fetch_switches_to_an_unlimited_connection(autojump_clock: trio.abc.Clock) -> None:
    ref, _ = await manifest_of(LARGE)
    async with limited_world(cut_after=1 << 30) as seeker, trio.open_nursery() as nursery:

        async def widen() -> None:
            await trio.sleep(1.0)
            seeker.limited = False

        nursery.start_soon(widen)
        assert await seeker.fetcher.fetch(ref, [HOLDER], timeout_s=600) == LARGE


async def test_range_requests_respect_the_rate_limit(autojump_clock: trio.abc.Clock) -> None:
    ref, _ = await manifest_of(SMALL)
    async with limited_world(cut_after=1 << 30) as seeker:
        began_s = trio.current_time()
        assert await seeker.fetcher.fetch(ref, [HOLDER], timeout_s=600, limiter=RateLimiter(50_000)) == SMALL
        assert trio.current_time() - began_s == pytest.approx(len(SMALL) / 50_000, rel=0.15)


@pytest.mark.parametrize("cut", ["stream", "connection"])
async def test_half_received_range_is_not_requested_again(autojump_clock: trio.abc.Clock, cut: str) -> None:
    ref, _ = await manifest_of(SMALL)
    offsets: list[int] = []

    async def answer(_: PeerId, stream: FlowStream) -> None:
        request = await receive_message(stream, WantRange, bytes_max=REQUEST_BYTES_MAX)
        assert request is not None
        offsets.append(request.offset)
        await send_message(stream, ChunkFollows(size=request.size))
        await stream.send_all(SMALL[request.offset :][: -(-request.size // 2)])
        if cut == "connection" and request.size > 1:
            await trio.sleep(1)
            seeker.network.break_all(SEEKER)

    async with limited_world(cut_after=1 << 30) as seeker, seeker.network.open_host(OTHER) as host:
        host.serve(RANGE_PROTOCOL, answer)
        assert await seeker.fetcher.fetch(ref, [OTHER], timeout_s=600) == SMALL
        assert offsets == sorted(set(offsets))
        assert not seeker.reputation.refusals


@pytest.mark.parametrize("lie", ["other bytes", "other size", "silence", "an end"])
async def test_bad_holder_is_dropped_and_penalized_only_for_invalid_replies(
    autojump_clock: trio.abc.Clock, lie: str
) -> None:
    ref, _ = await manifest_of(SMALL)

    async def answer(_: PeerId, stream: FlowStream) -> None:
        request = await receive_message(stream, WantManifest | WantRange, bytes_max=REQUEST_BYTES_MAX)
        assert isinstance(request, WantRange)
        if lie == "silence":
            await trio.sleep_forever()
        if lie == "an end":
            return
        await send_message(stream, ChunkFollows(size=request.size if lie == "other bytes" else 1))
        await stream.send_all(bytes(request.size))

    async with limited_world(cut_after=1 << 30) as seeker, seeker.network.open_host(OTHER) as host:
        host.serve(RANGE_PROTOCOL, answer)
        began_s = trio.current_time()
        with pytest.raises(FetchFailed):
            await seeker.fetcher.fetch(ref, [OTHER], timeout_s=600)
        assert trio.current_time() - began_s < 60
        penalties = {"other bytes": {"hash": 1}, "other size": {"malformed": 1}}
        assert seeker.reputation.refusals == penalties.get(lie, {})
        assert await seeker.fetcher.fetch(ref, [OTHER, HOLDER], timeout_s=600) == SMALL
