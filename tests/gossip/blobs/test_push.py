"""Pushed blobs: they are verified, bounded and stored only on demand, and they measure the sender's uplink."""

import contextlib
import random
from functools import partial

import pytest
import trio

from gossamer.common.rate_limiter import RateLimiter
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.blobs.messages import PUSH_BYTES_MAX
from gossamer.gossip.blobs.push import (
    ALTERNATIVES_WAIT_S,
    ANNOUNCEMENT_WAIT_S,
    PUSHES_PER_PEER_MAX,
)
from gossamer.gossip.blobs.uplink import UplinkEstimator, Upload
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.network import LinkModel, open_sim_network
from tests.gossip.blobs.peers import LATENCY_S, LIMITS, Peer
from tests.gossip.world import IDENTITIES

DATA = bytes(range(250)) * 40
REF = Blob.of(DATA).ref


@contextlib.asynccontextmanager
async def peers(count, limiter=None):
    async with (
        open_sim_network(random.Random(1), link=LinkModel(latency_s=LATENCY_S)) as network,
        contextlib.AsyncExitStack() as stack,
    ):
        hosts = [await stack.enter_async_context(network.open_host(i.peer)) for i in IDENTITIES[:count]]
        for host in hosts[1:]:
            await hosts[0].connect(host.local)
        yield network, *(Peer(host, limiter) for host in hosts)


async def test_a_pushed_blob_is_stored_only_when_it_is_wanted_from_its_sender(autojump_clock):
    async with peers(3) as (_, sender, receiver, other):
        first, second = await sender.push(receiver, DATA, DATA[1:])
        assert await receiver.collect(first, other) == (False, 0)
        assert await receiver.collect(first, sender) == (True, 0)
        assert await receiver.store.get(first) == DATA
        assert not receiver.store.holds(second)


async def test_an_expected_push_arrives_in_one_trip_or_is_given_up(autojump_clock):
    async with peers(2) as (_, sender, receiver), trio.open_nursery() as nursery:
        assert await receiver.collect(REF, sender, expected=True) == (False, ANNOUNCEMENT_WAIT_S)
        nursery.start_soon(sender.push, receiver, DATA)
        assert await receiver.collect(REF, sender, expected=True) == (True, LATENCY_S)


@pytest.mark.parametrize(
    ("refs", "data", "offence"),
    [
        ([REF], DATA[::-1], "hash"),
        ([REF, BlobRef(root=bytes(32), size=PUSH_BYTES_MAX)], DATA, "malformed"),
        ([REF] * 65, DATA, "malformed"),
        ([], DATA, "malformed"),
    ],
    ids=["corrupt", "too large", "too many", "empty"],
)
async def test_an_invalid_push_is_dropped_and_penalized(autojump_clock, refs, data, offence):
    async with peers(2) as (_, sender, receiver):
        await sender.announce(receiver, refs, data)
        assert await receiver.collect(REF, sender) == (False, 0)
        assert receiver.offences == [(sender.id, offence)]


async def test_a_stalled_push_delays_a_fetch_only_for_a_bounded_time(autojump_clock):
    async with peers(3) as (_, sender, receiver, other):
        await sender.announce(receiver, [REF], DATA[:100])
        assert await receiver.collect(REF, sender, other) == (False, ALTERNATIVES_WAIT_S)
        with trio.fail_after(LIMITS.chunk_timeout_s):
            assert not (await receiver.collect(REF, sender))[0]


async def test_the_inbox_keeps_only_the_newest_pushes_of_a_peer(autojump_clock):
    async with peers(2) as (_, sender, receiver):
        refs = [(await sender.push(receiver, DATA[n:]))[0] for n in range(PUSHES_PER_PEER_MAX + 2)]
        held = [(await receiver.collect(ref, sender))[0] for ref in refs]
        assert held == [False] * 2 + [True] * PUSHES_PER_PEER_MAX


async def test_pushes_respect_the_upload_limit(autojump_clock):
    async with peers(2, RateLimiter(100_000)) as (_, sender, receiver):
        began_s = trio.current_time()
        await sender.push(receiver, 100 * DATA)
        assert trio.current_time() - began_s > 8


async def push_to_all(sender, receivers, size):
    async with trio.open_nursery() as nursery:
        for receiver in receivers:
            nursery.start_soon(sender.push, receiver, random.Random(trio.current_time()).randbytes(size))


@pytest.mark.parametrize(("bytes_per_s", "size"), [(125e3, 75_000), (2.5e6, 75_000), (2.5e6, 13_000)])
async def test_pushes_measure_the_uplink_despite_a_slow_reader(autojump_clock, bytes_per_s, size):
    async with peers(4) as (network, sender, *receivers):
        network.set_bandwidth(sender.id, up_bytes_per_s=bytes_per_s)
        await push_to_all(sender, receivers, 100)
        assert sender.server.uplink_bytes_per_s() is None, "tiny uploads say nothing about the line"
        await push_to_all(sender, receivers, size)
        assert sender.server.uplink_bytes_per_s() == pytest.approx(bytes_per_s, rel=0.1)
        network.set_bandwidth(receivers[0].id, down_bytes_per_s=bytes_per_s / 10)
        for _ in range(12):
            await push_to_all(sender, receivers, size)
        assert 0.6 * bytes_per_s < sender.server.uplink_bytes_per_s() < 1.1 * bytes_per_s


async def test_the_estimate_follows_a_line_that_slows_down(autojump_clock):
    async with peers(4) as (network, sender, *receivers):
        for bytes_per_s in (2.5e6, 125e3):
            network.set_bandwidth(sender.id, up_bytes_per_s=bytes_per_s)
            for _ in range(11):
                await push_to_all(sender, receivers, 75_000)
            assert sender.server.uplink_bytes_per_s() == pytest.approx(bytes_per_s, rel=0.1)


async def test_downloads_measure_the_holders_uplink(autojump_clock):
    async with peers(2) as (network, holder, reader):
        network.set_bandwidth(holder.id, up_bytes_per_s=2.5e6)
        await reader.fetcher.fetch(await holder.store.put(300 * DATA), [holder.id], timeout_s=60)
        await trio.sleep(1)
        assert holder.server.uplink_bytes_per_s() == pytest.approx(2.5e6, rel=0.1)


async def test_the_estimate_counts_streams_that_end_far_apart(autojump_clock):
    async with peers(2) as (network, holder, reader):
        network.set_bandwidth(holder.id, up_bytes_per_s=250e3)
        long, short = [await holder.store.put(bytes(size << 20)) for size in (12, 5)]
        async with trio.open_nursery() as nursery:
            for ref in (long, short):
                nursery.start_soon(partial(reader.fetcher.fetch, ref, [holder.id], timeout_s=600))
        await trio.sleep(1)
        assert holder.server.uplink_bytes_per_s() == pytest.approx(250e3, rel=0.1)


def test_a_slow_reader_lowers_the_estimate_only_if_a_whole_merge_is_as_slow():
    uplink = UplinkEstimator()
    uplink.confirmed(25_000_000, 10)
    uplink.merged(10)
    for now_s in range(20, 300, 10):
        uplink.confirmed(5_000_000, now_s)
    assert uplink.bytes_per_s() == 2.5e6
    uplink.merged(300)
    uplink.confirmed(10_000_000, 310)
    uplink.merged(310)
    assert uplink.bytes_per_s() == 0.5e6


def test_the_estimate_does_not_dip_in_the_middle_of_a_merge_of_many_blobs():
    uplink = UplinkEstimator()
    for _ in range(32):
        uplink.add(Upload("reader", 250_000, began_s=0, confirmed_s=4))
    uplink.merged(5)
    for _ in range(32):  # These share the link with as many unfinished ones.
        uplink.add(Upload("reader", 250_000, began_s=10, confirmed_s=18))
    assert uplink.bytes_per_s() == 2e6


async def test_a_long_download_keeps_holders_that_are_all_slow_for_a_while(autojump_clock):
    async with peers(3) as (network, reader, *holders):
        for holder in holders:
            ref = await holder.store.put(bytes(24 << 20))
            network.set_bandwidth(holder.id, up_bytes_per_s=20e3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                partial(reader.fetcher.fetch, ref, [each.id for each in holders], timeout_s=600)
            )
            await trio.sleep(45)
            for holder in holders:
                network.set_bandwidth(holder.id, up_bytes_per_s=1e6)
        assert all(reader.fetcher.bytes_fetched[each.id] > ref.size / 3 for each in holders)
