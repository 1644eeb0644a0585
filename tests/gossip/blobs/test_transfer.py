"""Fetching blobs over the simulated network from holders that are honest, lying, stalling, dying or slow.

Fetched bytes must always match their content address, and one honest holder must be enough.
"""

import contextlib
import random
from collections import Counter

import pytest
import trio
from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.download import PartialDownloadCache
from gossamer.gossip.blobs.fetcher import BlobFetcher, FetchFailed
from gossamer.gossip.blobs.manifests import manifest_of
from gossamer.gossip.blobs.messages import (
    BLOB_PROTOCOL,
    CHUNK_BYTES,
    ChunkFollows,
    Manifest,
    NotHeld,
    WantChunk,
    WantManifest,
)
from gossamer.gossip.blobs.server import STREAM_IDLE_S, BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.frames import receive_message, send_message
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES, MemoryDisk

SEEKER, *HOLDERS = (identity.peer for identity in IDENTITIES)
LIMITS = Limits()
LINK = LinkModel(latency_s=0.02, bytes_per_s=20e6)
SMALL = bytes(range(250)) * 40
LARGE = b"".join(blake3(bytes([n])).digest(length=CHUNK_BYTES) for n in range(9)) + b"a short last chunk"


class Seeker:
    """The fetching node and its network."""

    def __init__(self, network, host):
        self.network = network
        self.host = host
        self.reputation = PeerReputation()
        self.holder_reputations = {}
        """The reputation table of each real server."""
        self.fetcher = BlobFetcher(
            transport=host, reputation=self.reputation, limits=LIMITS, rng=random.Random(5), reach=self._reach
        )

    async def _reach(self, peer):
        if peer not in self.network.hosts:
            raise PeerUnreachable(f"{peer} is down")
        await self.host.connect(self.network.hosts[peer].local)

    async def fetch(self, ref, holders, timeout_s=600.0, **options):
        return await self.fetcher.fetch(ref, holders, timeout_s=timeout_s, **options)


@contextlib.asynccontextmanager
async def world(*handlers, link=LINK):
    """Yield a seeker with one holder per handler. A handler of None is a real server that holds SMALL and LARGE."""
    async with (
        open_sim_network(random.Random(1), link=link, limits=LIMITS) as network,
        contextlib.AsyncExitStack() as stack,
    ):
        seeker = Seeker(network, await stack.enter_async_context(network.open_host(SEEKER)))
        for peer, handler in zip(HOLDERS, handlers, strict=False):
            host = await stack.enter_async_context(network.open_host(peer))
            if handler is None:
                store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
                await store.put(SMALL)
                await store.put(LARGE)
                reputation = seeker.holder_reputations[peer] = PeerReputation()
                BlobServer(transport=host, store=store, reputation=reputation).serve()
            else:
                host.serve(BLOB_PROTOCOL, handler)
        yield seeker


def count_streams(seeker):
    """Return a counter of the streams that the seeker opens from now on, by holder."""
    opened, open_stream = Counter(), seeker.host.open_stream

    async def counted(peer, protocol):
        opened[peer] += 1
        return await open_stream(peer, protocol)

    seeker.host.open_stream = counted
    return opened


# --- faulty holders ---------------------------------------------------------------------------------------------


async def serve_faithfully(stream, *, chunk=lambda index, data: data, manifest=lambda o: o, before=None):
    """Serve LARGE with hooks on what is sent."""
    _, honest = await manifest_of(LARGE)
    while (request := await receive_message(stream, WantManifest | WantChunk, bytes_max=1024)) is not None:
        if before is not None:
            await before(request)
        if isinstance(request, WantManifest):
            await send_message(stream, manifest(honest))
        else:
            data = chunk(request.index, LARGE[request.index * CHUNK_BYTES :][:CHUNK_BYTES])
            await send_message(stream, ChunkFollows(size=len(data)))
            await stream.send_all(data)


async def lies_about_a_chunk(peer, stream):
    await serve_faithfully(stream, chunk=lambda index, data: data[:-1] + bytes([data[-1] ^ (index == 2)]))


async def lies_about_the_manifest(peer, stream):
    await serve_faithfully(
        stream, manifest=lambda o: Manifest(size=o.size, chunks=[*o.chunks[:-1], bytes(32)])
    )


async def sends_a_short_chunk(peer, stream):
    await serve_faithfully(stream, chunk=lambda index, data: data[:-1])


async def stalls(peer, stream):
    async def before(request):
        if isinstance(request, WantChunk):
            await trio.sleep_forever()

    await serve_faithfully(stream, before=before)


async def breaks(peer, stream):
    async def before(request):
        if isinstance(request, WantChunk) and request.index >= 2:
            raise trio.BrokenResourceError

    await serve_faithfully(stream, before=before)


async def sends_garbage(peer, stream):
    await stream.send_all(b"\x00\x00\x00\x04what")
    await trio.sleep_forever()


async def holds_nothing(peer, stream):
    while await receive_message(stream, WantManifest | WantChunk, bytes_max=1024) is not None:
        await send_message(stream, NotHeld())


BAD_HOLDERS = {
    lies_about_a_chunk: "hash",
    lies_about_the_manifest: "hash",
    sends_a_short_chunk: "malformed",
    stalls: "stall",
    breaks: "broken",
    sends_garbage: "malformed",
    holds_nothing: "not-held",
}


# --- tests ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data", [SMALL, LARGE, LARGE[:CHUNK_BYTES], b"x"], ids=["small", "large", "chunk", "byte"]
)
async def test_fetch_from_honest_holders(autojump_clock, data):
    ref, _ = await manifest_of(data)
    async with world(None, None, None) as seeker:
        for peer in HOLDERS[:3]:
            if data in (b"x", LARGE[:CHUNK_BYTES]):
                store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
                await store.put(data)
                seeker.network.hosts[peer].protocols._handlers.clear()
                BlobServer(
                    transport=seeker.network.hosts[peer], store=store, reputation=PeerReputation()
                ).serve()
        assert await seeker.fetch(ref, HOLDERS[:3]) == data
        assert sum(seeker.fetcher.bytes_fetched.values()) == len(data)
        assert not seeker.reputation.refusals


async def test_several_holders_share_the_work(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(None, None, None) as seeker:
        began_s = trio.current_time()
        await seeker.fetch(ref, HOLDERS[:1])
        alone_s = trio.current_time() - began_s
        began_s = trio.current_time()
        await seeker.fetch(ref, HOLDERS[:3])
        together_s = trio.current_time() - began_s
    assert together_s < 0.65 * alone_s
    assert all(seeker.fetcher.bytes_fetched[peer] for peer in HOLDERS[:3])


async def test_small_blobs_use_one_holder_each_and_are_spread_over_all_holders(autojump_clock):
    payloads = [bytes([number]) * 5000 for number in range(9)]
    async with world(None, None, None) as seeker:
        servers = [seeker.network.hosts[peer] for peer in HOLDERS[:3]]
        for host in servers:
            store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
            for payload in payloads:
                await store.put(payload)
            host.protocols._handlers.clear()
            BlobServer(transport=host, store=store, reputation=PeerReputation()).serve()
            await seeker.host.connect(host.local)
        opened = count_streams(seeker)
        async with trio.open_nursery() as nursery:
            for payload in payloads:
                ref, _ = await manifest_of(payload)
                nursery.start_soon(seeker.fetch, ref, HOLDERS[:3])
        assert opened == dict.fromkeys(HOLDERS[:3], 3)
        assert not seeker.fetcher._open_streams


async def test_pipelining_hides_the_round_trips(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(None, link=LinkModel(latency_s=0.025, bytes_per_s=8e6)) as seeker:
        began_s = trio.current_time()
        await seeker.fetch(ref, HOLDERS[:1])
        taken_s = trio.current_time() - began_s
    # One round trip per chunk would add half a second.
    assert taken_s < 0.2 + 1.02 * len(LARGE) / 8e6


async def test_chunk_from_the_only_holder_takes_one_round_trip(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None, link=LinkModel(latency_s=0.25)) as seeker:
        await seeker.host.connect(seeker.network.hosts[HOLDERS[0]].local)
        began_s = trio.current_time()
        assert await seeker.fetch(ref, HOLDERS[:1]) == SMALL
        assert trio.current_time() - began_s == pytest.approx(0.5)


async def test_silent_holder_does_not_block_the_others(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None, None) as seeker:
        for silent in HOLDERS[:2]:  # whichever is asked first
            for peer in HOLDERS[:2]:
                latency_s = 60.0 if peer == silent else 0.02
                seeker.network.set_link(peer, SEEKER, LinkModel(latency_s=latency_s))
                await seeker.host.disconnect(peer, "so that it is dialled again")
                await seeker.host.connect(seeker.network.hosts[peer].local)
            began_s = trio.current_time()
            assert await seeker.fetch(ref, HOLDERS[:2]) == SMALL
            assert trio.current_time() - began_s < 1


async def test_holder_that_accepts_no_stream_fails_the_fetch_without_penalty(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None) as seeker:
        host = seeker.network.hosts[HOLDERS[0]]
        await seeker.host.connect(host.local)
        streams = [
            await seeker.host.open_stream(HOLDERS[0], BLOB_PROTOCOL)
            for _ in range(LIMITS.streams_per_peer_max)
        ]
        with pytest.raises(FetchFailed) as caught:
            await seeker.fetch(ref, HOLDERS[:1])
        assert "no answer" in caught.value.why
        for stream in streams:
            stream.close()
        await trio.sleep(1)
        handler = host.protocols._handlers.pop(BLOB_PROTOCOL)
        with pytest.raises(FetchFailed) as caught:
            await seeker.fetch(ref, HOLDERS[:1])
        assert "does not speak" in caught.value.why
        host.serve(BLOB_PROTOCOL, handler)
        seeker.network.set_link(HOLDERS[0], SEEKER, LinkModel(latency_s=60))
        with pytest.raises(FetchFailed) as caught:
            await seeker.fetch(ref, HOLDERS[:1])
        assert "did not answer within 15 s" in caught.value.why
    assert not seeker.reputation.refusals


@pytest.mark.parametrize("bad", BAD_HOLDERS)
async def test_bad_holder_alone_fails_the_fetch_and_is_penalized(autojump_clock, bad):
    ref, _ = await manifest_of(LARGE)
    async with world(bad) as seeker:
        with pytest.raises(FetchFailed) as caught:
            await seeker.fetch(ref, HOLDERS[:1])
    assert HOLDERS[0] in caught.value.why
    assert seeker.reputation.refusals == {BAD_HOLDERS[bad]: 1}


@pytest.mark.parametrize("bad", BAD_HOLDERS)
async def test_one_honest_holder_among_bad_ones_suffices(autojump_clock, bad):
    ref, _ = await manifest_of(LARGE)
    async with world(bad, bad, None) as seeker:
        assert await seeker.fetch(ref, HOLDERS[:3]) == LARGE
        assert seeker.reputation.score(HOLDERS[2]) == 100.0


async def test_fallback_holders_are_used_when_the_first_four_fail(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(*[holds_nothing] * 4, None) as seeker:
        assert await seeker.fetch(ref, HOLDERS) == LARGE


async def test_holder_that_dies_is_replaced_and_its_chunks_are_kept(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(None, None) as seeker:
        async with trio.open_nursery() as nursery:

            async def kill_one():
                while seeker.fetcher.bytes_fetched[HOLDERS[0]] < 2 * CHUNK_BYTES:
                    await trio.sleep(0.05)
                seeker.network.crash(HOLDERS[0])

            nursery.start_soon(kill_one)
            assert await seeker.fetch(ref, HOLDERS[:2]) == LARGE
        assert sum(seeker.fetcher.bytes_fetched.values()) == len(LARGE), "no chunk was accepted twice"


async def test_failed_fetch_is_resumed_without_repeating_chunks(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(None) as seeker:

        async def break_off(after_chunks):
            while seeker.fetcher.bytes_fetched[HOLDERS[0]] < after_chunks * CHUNK_BYTES:
                await trio.sleep(0.01)
            await seeker.host.disconnect(HOLDERS[0], "the line broke")

        for after_chunks in (2, 5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(break_off, after_chunks)
                with pytest.raises(FetchFailed):
                    await seeker.fetch(ref, HOLDERS[:1])
            assert seeker.fetcher.progress_of(ref)[0] == seeker.fetcher.bytes_fetched[HOLDERS[0]]
        with trio.move_on_after(0.1):  # A cancelled fetch keeps its chunks too.
            await seeker.fetch(ref, HOLDERS[:1])
        assert await seeker.fetch(ref, HOLDERS[:1]) == LARGE
        assert seeker.fetcher.bytes_fetched[HOLDERS[0]] == len(LARGE), "no chunk came twice"
        assert seeker.fetcher.progress_of(ref)[0] == 0


async def test_partial_download_cache_is_bounded_in_size_and_time(autojump_clock):
    limits = Limits(kept_chunks_bytes_max=1000, kept_chunks_s=60.0)
    cache = PartialDownloadCache(limits)
    refs = [(await manifest_of(bytes([number]) * 900))[0] for number in range(4)]
    for ref in refs[:3]:
        cache.put(ref, [b"", b""], [bytes(400), b""], {})
    assert [cache.size_of(ref) for ref in refs] == [0, 400, 400, 0]
    await trio.sleep(61)
    assert cache.take(refs[1]) is None
    cache.put(refs[3], [b"", b""], [b"", bytes(400)], {})
    assert [cache.size_of(ref) for ref in refs] == [0, 0, 0, 400]
    assert cache.take(refs[3]).chunks == [b"", bytes(400)]
    assert cache.take(refs[3]) is None


async def test_fetch_fails_without_a_reachable_holder(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world() as seeker:
        for holders in ([], [HOLDERS[0]]):
            with pytest.raises(FetchFailed):
                await seeker.fetch(ref, holders)


async def test_fetch_respects_its_timeout(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(stalls) as seeker:
        began_s = trio.current_time()
        with pytest.raises(FetchFailed, match="could not be fetched") as caught:
            await seeker.fetch(ref, HOLDERS[:1], timeout_s=3.0)
        assert trio.current_time() - began_s == pytest.approx(3.0)
        assert "not done after 3 s" in caught.value.why


async def test_blob_above_the_size_limit_is_not_requested(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None) as seeker:
        seeker.fetcher.limits = Limits(shard_bytes_max=len(SMALL) - 1)
        with pytest.raises(FetchFailed, match="limit"):
            await seeker.fetch(ref, HOLDERS[:1])


async def test_banned_holder_is_not_dialled(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None) as seeker:
        for _ in range(2):
            seeker.reputation.penalize(HOLDERS[0], "hash")
        with pytest.raises(FetchFailed, match="could not be fetched"):
            await seeker.fetch(ref, HOLDERS[:1])
        assert HOLDERS[0] not in seeker.host.peers()


async def test_paused_node_serves_no_blobs(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None) as seeker:
        seeker.holder_reputations[HOLDERS[0]].pause_reason = "enough for today"
        with pytest.raises(FetchFailed, match="could not be fetched"):
            await seeker.fetch(ref, HOLDERS[:1])
        seeker.holder_reputations[HOLDERS[0]].pause_reason = ""
        assert await seeker.fetch(ref, HOLDERS[:1]) == SMALL


async def test_limiter_limits_the_combined_rate_of_its_fetches(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(None, None) as seeker:
        limiter = RateLimiter(2e6)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(lambda: seeker.fetch(ref, HOLDERS[:2], limiter=limiter))
        taken_s = trio.current_time() - began_s
    expected_s = 2 * len(LARGE) / 2e6
    assert expected_s * 0.85 < taken_s < expected_s * 1.15


async def test_rate_limited_server_is_slow_but_not_stalled(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world() as seeker, seeker.network.open_host(HOLDERS[0]) as host:
        store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        await store.put(LARGE)
        BlobServer(
            transport=host, store=store, reputation=PeerReputation(), limiter=RateLimiter(100e3)
        ).serve()
        began_s = trio.current_time()
        assert await seeker.fetch(ref, HOLDERS[:1]) == LARGE
        assert trio.current_time() - began_s == pytest.approx(len(LARGE) / 100e3, rel=0.1)
    assert not seeker.reputation.refusals


async def test_server_survives_invalid_requests_and_closes_idle_streams(autojump_clock):
    ref, _ = await manifest_of(SMALL)
    async with world(None) as seeker:
        await seeker.host.connect(PeerInfo(HOLDERS[0], seeker.network.hosts[HOLDERS[0]].local.addresses))
        stream = await seeker.host.open_stream(HOLDERS[0], BLOB_PROTOCOL)
        await send_message(stream, WantChunk(blob=ref, index=1))
        assert await receive_message(stream, NotHeld, bytes_max=64) == NotHeld()
        await send_message(stream, WantChunk(blob=ref, index=2**53))
        assert await receive_message(stream, NotHeld, bytes_max=64) == NotHeld()
        with trio.fail_after(STREAM_IDLE_S + 1):
            assert await receive_message(stream, NotHeld, bytes_max=64) is None
        oversized = await seeker.host.open_stream(HOLDERS[0], BLOB_PROTOCOL)
        await oversized.send_all(b"\xff\xff\xff\xff")
        with pytest.raises(trio.BrokenResourceError):
            await oversized.receive_some(1)
        assert await seeker.fetch(ref, HOLDERS[:1]) == SMALL


async def test_corrupt_blob_is_not_served_and_can_be_repaired_from_a_peer(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    disk = MemoryDisk()
    await BlobStore(disk, quota_bytes=1 << 30).put(LARGE)
    disk.flip_bit(next(iter(disk.files)), 5 * CHUNK_BYTES)
    store = BlobStore(disk, quota_bytes=1 << 30)
    await store.load()
    async with world(None) as seeker, seeker.network.open_host(HOLDERS[1]) as host:
        BlobServer(transport=host, store=store, reputation=PeerReputation()).serve()
        assert await seeker.fetch(ref, HOLDERS[:2]) == LARGE
        assert store.statistics().damaged == 1
        assert not store.holds(ref)
        await store.put(await seeker.fetch(ref, HOLDERS[:1]))
        assert await store.get(ref) == LARGE


# --- many readers of one holder ---------------------------------------------------------------------------------


MANY = [Identity(Ed25519PrivateKey.from_private_bytes(bytes([100 + n]) * 32)).peer for n in range(12)]


@contextlib.asynccontextmanager
async def crowd(*, up_bytes_per_s, data):
    """Yield a holder of ``data`` with that uplink rate, and ``join(peer)``, which returns a host and its fetcher."""
    async with (
        open_sim_network(random.Random(1), limits=LIMITS) as network,
        network.open_host(HOLDERS[0]) as holder,
        contextlib.AsyncExitStack() as stack,
    ):
        network.set_bandwidth(HOLDERS[0], up_bytes_per_s=up_bytes_per_s)
        store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        await store.put(data)
        BlobServer(transport=holder, store=store, reputation=PeerReputation()).serve()

        async def join(peer):
            host = await stack.enter_async_context(network.open_host(peer))
            reputation = PeerReputation()

            async def reach(peer):
                await host.connect(holder.local)

            await reach(HOLDERS[0])
            return host, BlobFetcher(
                transport=host, reputation=reputation, limits=LIMITS, rng=random.Random(5), reach=reach
            )

        yield holder, join


@pytest.mark.parametrize(
    ("up_bytes_per_s", "size", "timeout_s"), [(250e3, 2 * CHUNK_BYTES, 300), (100e3, 500_000, 100)]
)
async def test_readers_that_share_a_slow_uplink_get_every_byte_once(
    up_bytes_per_s, size, timeout_s, autojump_clock
):
    """In the second case each reader needs less than half a window, and all would time out if served at once."""
    data = LARGE[:size]
    ref, _ = await manifest_of(data)
    async with crowd(up_bytes_per_s=up_bytes_per_s, data=data) as (holder, join):
        joined = [await join(peer) for peer in MANY]
        async with trio.open_nursery() as nursery:
            for _, fetcher in joined:
                nursery.start_soon(
                    lambda fetcher=fetcher: fetcher.fetch(ref, HOLDERS[:1], timeout_s=timeout_s)
                )
        assert holder.traffic().bytes_sent < 1.01 * len(MANY) * len(data)


async def test_only_holder_may_take_minutes_for_a_chunk_and_is_not_penalized(autojump_clock):
    data = LARGE[:CHUNK_BYTES]
    ref, _ = await manifest_of(data)
    async with crowd(up_bytes_per_s=12e3, data=data) as (_, join):
        _, fetcher = await join(MANY[0])
        signs_of_life = []
        fetcher.on_bytes = lambda peer, now_s: signs_of_life.append(peer)
        assert await fetcher.fetch(ref, HOLDERS[:1], timeout_s=300) == data
    assert not fetcher.reputation.refusals
    assert signs_of_life.count(HOLDERS[0]) > 10


async def test_one_outage_of_a_holder_is_penalized_once(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with world(stalls) as seeker:

        async def fetch():
            with pytest.raises(FetchFailed):
                await seeker.fetch(ref, HOLDERS[:1])

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(fetch)
    assert seeker.reputation.refusals == {"stall": 1}


async def test_slow_readers_do_not_starve_others(autojump_clock):
    """Ten peers each request 16 chunks and read almost nothing."""
    data = LARGE
    ref, _ = await manifest_of(data)
    async with crowd(up_bytes_per_s=10e6, data=data) as (_, join):

        async def read_slowly(host):
            while True:
                stream = await host.open_stream(HOLDERS[0], BLOB_PROTOCOL)
                with contextlib.suppress(trio.BrokenResourceError):
                    for index in range(2):
                        await send_message(stream, WantChunk(blob=ref, index=index))
                    while await stream.receive_some(1):
                        await trio.sleep(1)

        *slow_readers, (_, fetcher) = [await join(peer) for peer in MANY[:11]]
        async with trio.open_nursery() as nursery:
            for host, _ in slow_readers * 8:
                nursery.start_soon(read_slowly, host)
            await trio.sleep(100)
            began_s = trio.current_time()
            assert await fetcher.fetch(ref, HOLDERS[:1], timeout_s=300) == data
            assert trio.current_time() - began_s < 60
            nursery.cancel_scope.cancel()


async def test_lan_reader_does_not_queue_behind_internet_readers(
    autojump_clock,
):
    ref, _ = await manifest_of(LARGE)
    async with crowd(up_bytes_per_s=20e6, data=LARGE) as (holder, join):
        near, *far = MANY[:5]
        for number, peer in enumerate(far):
            holder.network.addresses[peer] = f"/ip4/20.{number}.0.1/tcp/4100"
        for host in [(await join(peer))[0] for peer in far]:  # They request chunks but never read.
            stream = await host.open_stream(HOLDERS[0], BLOB_PROTOCOL)
            for index in range(2):
                await send_message(stream, WantChunk(blob=ref, index=index))
        await trio.sleep(1)
        _, fetcher = await join(near)
        with trio.fail_after(2):
            assert await fetcher.fetch(ref, HOLDERS[:1], timeout_s=300) == LARGE


async def test_fast_uplink_serves_slow_readers_concurrently(autojump_clock):
    ref, _ = await manifest_of(LARGE)
    async with crowd(up_bytes_per_s=20e6, data=LARGE) as (_, join):
        joined = [await join(peer) for peer in MANY]
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for host, fetcher in joined:
                host.network.set_bandwidth(host.local.peer, down_bytes_per_s=1e6)
                nursery.start_soon(lambda fetcher=fetcher: fetcher.fetch(ref, HOLDERS[:1], timeout_s=300))
        alone_s = len(LARGE) / 1e6
        assert trio.current_time() - began_s < 2 * alone_s


@pytest.mark.parametrize(("window_chunks", "asked_ahead"), [(1, 4), (9, 8)])
async def test_wide_window_is_kept_full(window_chunks, asked_ahead, autojump_clock):
    requests = []

    async def listen(_, stream):
        while request := await receive_message(stream, WantManifest | WantChunk, bytes_max=1024):
            requests.append(request)

    async with world(listen, None) as seeker:
        open_stream = seeker.host.open_stream

        async def open_wide(peer, protocol):
            stream = await open_stream(peer, protocol)
            stream.window_bytes = window_chunks * CHUNK_BYTES
            return stream

        seeker.host.open_stream = open_wide
        ref, _ = await manifest_of(LARGE)
        with pytest.raises(FetchFailed):
            await seeker.fetch(ref, HOLDERS[:1])
        assert sum(isinstance(request, WantChunk) for request in requests) == asked_ahead
        assert await seeker.fetch(ref, HOLDERS[1:2]) == LARGE
