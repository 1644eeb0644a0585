"""Uploads keep the queue on the uplink short, use the rest of the line, and are not starved by other traffic."""

import contextlib
import math
import random
import statistics
from collections import deque

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.gossip.blobs import yielding
from gossamer.gossip.blobs.messages import DELAY_PROTOCOL
from gossamer.gossip.blobs.uplink_pace import MEMORY_S, SHARE_MIN, PathDelay, UplinkPace
from gossamer.netsim.world.network import LinkModel, open_sim_network
from tests.gossip.blobs.peers import LATENCY_S, Peer
from tests.gossip.world import IDENTITIES

MBIT = 125_000
TICK_S, PROBE_TICKS, QUEUE_S_MAX = 0.01, 10, 0.5
UNLIMITED = 100 * MBIT


class Line:
    """A node that always has data, behind a router with one queue. ``other`` is the rate of a call beside it."""

    def __init__(self, bytes_per_s, round_trip_s=0.04):
        self.bytes_per_s, self.round_trip_s = bytes_per_s, round_trip_s
        self.other = 0.0
        self.is_kept_full = False
        self.pace, self.path = UplinkPace(), PathDelay()
        self.ticks, self.queued_s, self.probes = 0, 0.0, deque()

    def run(self, seconds):
        """Return the median delay, and the node's share of the line."""
        delays, rates = zip(*(self.tick() for _ in range(round(seconds / TICK_S))), strict=True)
        return statistics.median(delays), statistics.mean(rates) / self.bytes_per_s

    def tick(self):
        self.ticks += 1
        now_s = self.ticks * TICK_S
        room = (QUEUE_S_MAX - self.queued_s) / TICK_S + 1
        rate = min(self.pace.bytes_per_s, UNLIMITED, room * self.bytes_per_s)
        self.pace.sent(rate * TICK_S, now_s)
        self.queued_s += ((rate + self.other) / self.bytes_per_s - 1) * TICK_S
        self.queued_s = QUEUE_S_MAX if self.is_kept_full else min(max(self.queued_s, 0.0), QUEUE_S_MAX)
        if self.ticks == 1 or (self.ticks % PROBE_TICKS == 0 and not self.probes):
            self.probes.append((now_s, 0.0 if self.ticks == 1 else self.queued_s))
        if self.probes and now_s >= sum(self.probes[0]) + self.round_trip_s:
            sent_s, queued_s = self.probes.popleft()
            self.path.add(sent_s=sent_s, received_s=1e6 + sent_s + queued_s, now_s=now_s)
            self.pace.update(self.path.queued_s(now_s), now_s, is_limiting=rate == self.pace.bytes_per_s)
        return self.queued_s, rate


@pytest.mark.parametrize("mbit", [1, 20, 80])
@pytest.mark.parametrize("round_trip_s", [0.02, 0.25])
def test_uploads_fill_the_line_but_not_its_queue(mbit, round_trip_s):
    line = Line(mbit * MBIT, round_trip_s)
    line.run(30)
    delay_s, share = line.run(60)
    assert delay_s < 0.04
    assert share > 0.9


def test_a_line_without_a_queue_stays_unlimited():
    line = Line(1000 * MBIT)
    line.run(10)
    assert line.pace.bytes_per_s == math.inf


def test_a_call_gets_its_rate_and_the_node_takes_it_back_afterwards():
    line = Line(5 * MBIT)
    line.run(30)
    line.other = 3 * MBIT
    line.run(10)
    delay_s, share = line.run(30)
    assert delay_s < 0.04
    assert share == pytest.approx(0.4, abs=0.05)
    line.other = 0.0
    line.run(10)
    assert line.run(10)[1] > 0.9


def test_an_upload_that_keeps_the_queue_full_does_not_starve_the_node():
    line = Line(20 * MBIT)
    line.run(30)
    line.is_kept_full = True
    assert 0.9 * SHARE_MIN < line.run(MEMORY_S / 2)[1] < 2 * SHARE_MIN
    line.run(MEMORY_S)
    assert line.run(10)[1] > 0.5


def test_neither_a_queue_on_the_way_back_nor_a_jumping_clock_counts():
    path = PathDelay()
    path.add(sent_s=0.0, received_s=500.0, now_s=0.04)
    path.add(sent_s=1.0, received_s=501.0, now_s=1.5)
    assert path.queued_s(1.5) == 0
    path.add(sent_s=2.0, received_s=9000.0, now_s=2.04)
    assert path.queued_s(2.04) == pytest.approx(0)
    assert path.queued_s(3.0) is None


DATA = bytes(6 << 20)


@contextlib.asynccontextmanager
async def sender_and_readers(count, monkeypatch, *, are_local=False):
    monkeypatch.setattr(yielding, "is_public_host", lambda _: not are_local)
    link = LinkModel(latency_s=LATENCY_S, bytes_per_s=1e6)
    async with (
        open_sim_network(random.Random(1), link=link) as network,
        contextlib.AsyncExitStack() as stack,
    ):
        hosts = [
            await stack.enter_async_context(network.open_host(each.peer)) for each in IDENTITIES[: count + 1]
        ]
        for host in hosts[1:]:
            await hosts[0].connect(host.local)
        sender, *readers = (Peer(host, None) for host in hosts)
        async with open_service_nursery() as nursery:
            nursery.start_soon(sender.server.yielder.run)
            yield sender, readers


def answer_with(reader, handler):
    handlers = reader.host.protocols._handlers
    del handlers[DELAY_PROTOCOL]
    if handler is not None:
        reader.host.serve(DELAY_PROTOCOL, handler)


async def answer_late(peer, stream):
    """Answer as if the queue had filled after the first probe."""
    queued_s = 0.0
    while await stream.receive_some():
        await trio.sleep(queued_s)
        await stream.send_all(yielding.CLOCK.pack(round(trio.current_time() * 1e6)))
        queued_s = 2.0


async def is_limited_after_downloads(sender, readers):
    ref = await sender.store.put(DATA)
    async with trio.open_nursery() as nursery:
        for reader in readers:
            nursery.start_soon(lambda each=reader: each.fetcher.fetch_blob(ref, [sender.id], timeout_s=600))
    return sender.server.yielder.part_bytes() is not None


@pytest.mark.parametrize(
    ("are_local", "is_enabled", "is_limited"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
async def test_a_queue_limits_uploads_unless_they_are_local_or_the_setting_is_off(
    are_local, is_enabled, is_limited, monkeypatch, autojump_clock
):
    async with sender_and_readers(2, monkeypatch, are_local=are_local) as (sender, readers):
        sender.server.yielder.is_enabled = is_enabled
        for reader in readers:
            answer_with(reader, answer_late)
        assert await is_limited_after_downloads(sender, readers) == is_limited


async def test_a_queue_on_the_way_to_only_one_reader_sets_no_limit(monkeypatch, autojump_clock):
    async with sender_and_readers(2, monkeypatch) as (sender, readers):
        answer_with(readers[0], answer_late)
        await sender.push(readers[1], b"an earlier upload")
        assert not await is_limited_after_downloads(sender, readers[:1])


@pytest.mark.parametrize("seed", [None, *range(5)])
async def test_downloads_succeed_whatever_a_reader_answers(seed, monkeypatch, autojump_clock):
    """Without a seed, the reader is of a release that has no probes."""
    rng = random.Random(seed)

    async def answer_garbage(peer, stream):
        while await stream.receive_some() and rng.random() < 0.98:
            await stream.send_all(rng.randbytes(rng.choice([1, 8, 8, 8, 20])))

    async with sender_and_readers(1, monkeypatch) as (sender, (reader,)):
        answer_with(reader, None if seed is None else answer_garbage)
        ref = await sender.store.put(DATA)
        assert (await reader.fetcher.fetch_blob(ref, [sender.id], timeout_s=600)).ref == ref
