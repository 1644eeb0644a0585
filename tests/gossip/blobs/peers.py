"""A simulated peer that pushes and receives blobs."""

import contextlib
import random

import pytest
import trio

from gossamer.common.errors import StreamBroken
from gossamer.common.limits import Limits
from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.messages import PUSH_PROTOCOL, BlobsFollow
from gossamer.gossip.blobs.push import (
    BlobPusher,
)
from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.streams.frames import send_bytes, send_message
from tests.gossip.world import MemoryDisk

LIMITS = Limits()
LATENCY_S = 0.03


class Peer:
    def __init__(self, host, limiter):
        self.host, self.id = host, host.local.peer
        self.store = BlobStore(MemoryDisk(), quota_bytes=1 << 30)
        self.offences = []
        reputation = PeerReputation()
        reputation.penalize = lambda peer, reason, detail="": self.offences.append((peer, reason))
        self.server = BlobServer(transport=host, store=self.store, reputation=reputation, limiter=limiter)
        self.fetcher = BlobFetcher(
            transport=host,
            reputation=reputation,
            limits=LIMITS,
            rng=random.Random(0),
            reach=lambda peer: trio.lowlevel.checkpoint(),
        )
        self.pusher = BlobPusher(self.server, self.fetcher)
        self.server.serve()
        self.pusher.serve()

    async def push(self, to, *contents):
        refs = [await self.store.put(data) for data in contents]
        await self.pusher.push(to.id, refs)
        return refs

    async def announce(self, to, refs, data):
        """Send a push by hand, and leave its stream open."""
        stream = await self.host.open_stream(to.id, PUSH_PROTOCOL)
        await send_message(stream, BlobsFollow(blobs=refs))
        with contextlib.suppress(StreamBroken):
            await send_bytes(stream, data)
        await trio.sleep(2 * LATENCY_S)

    async def collect(self, ref, *holders, expected=False):
        """Return whether the blob was collected, and how long that took."""
        began_s = trio.current_time()
        await self.pusher.collect(ref, [peer.id for peer in holders], expected=expected, volatile=True)
        return self.store.holds(ref), pytest.approx(trio.current_time() - began_s, abs=0.01)
