"""Snapshots are taken on request, shared by concurrent requesters, retained while needed, and bounded in number."""

import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import trio
from trio.testing import MockClock

from gossamer.common.errors import CallRefused
from gossamer.gossip.blobs.fetcher import FetchFailed
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.reputation import PeerReputation
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.node.costs import Costs
from gossamer.node.weights.exchanges.messages import SNAPSHOT_PROTOCOL, Snapshot, WantSnapshot
from gossamer.node.weights.exchanges.snapshots import SHARED_S, SnapshotPuller, SnapshotServer
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import WEIGHT_CODECS
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import run_id
from gossamer.training.spec.schedules import Schedule
from tests.bare import bare_instance
from tests.gossip.world import IDENTITIES, swarm_of
from tests.netsim.world.text_runs import SPEC, small_corpus

RETAINED_MAX = 2 + 2 * Schedule.of(SPEC).peers_max


class ServingNode:
    """A node that serves snapshots, with connected clients that request them."""

    def __init__(self, host: Transport, clients: list[Transport], quota_bytes: int) -> None:
        self.host = host
        self.clients = clients
        self.reputation = PeerReputation()
        self.store = BlobStore(SimDisk(), quota_bytes=quota_bytes)
        self.trainer = Trainer.build(SPEC, small_corpus(), run=run_id(SPEC), peer="serving", device="cpu")
        signer = SimpleNamespace(peer=host.local.peer)
        self.snapshots = SnapshotServer(
            swarm_of(host, signer, reputation=self.reputation),
            SimTrainer(self.trainer, SimCompute(), Costs()),
            store=self.store,
            peers_max=Schedule.of(SPEC).peers_max,
            wire=SPEC.exchange.wire,
        )
        self.snapshots.serve()

    async def ask(self, client: int, fragment: int = 0) -> BlobRef:
        """Request a snapshot as client number ``client``, and return its blob reference."""
        want = WantSnapshot(fragment=fragment)
        reply = await call(
            self.clients[client], self.host.local.peer, SNAPSHOT_PROTOCOL, want, Snapshot, timeout_s=5
        )
        return reply.blob

    async def values(self, blob: BlobRef, fragment: int = 0) -> torch.Tensor:
        """Return the decoded weights of a snapshot."""
        size = self.trainer.layout.fragment_size(fragment)
        return WEIGHT_CODECS[SPEC.exchange.wire].decode(await self.store.get(blob), size)


@asynccontextmanager
async def serving_node(clients: int, *, quota_bytes: int = 1 << 26) -> AsyncIterator[ServingNode]:
    async with AsyncExitStack() as stack:
        network = await stack.enter_async_context(open_sim_network(random.Random(1)))
        hosts = [
            await stack.enter_async_context(network.open_host(identity.peer))
            for identity in IDENTITIES[: clients + 1]
        ]
        for client in hosts[1:]:
            await client.connect(hosts[0].local)
        yield ServingNode(hosts[0], list(hosts[1:]), quota_bytes)


async def test_snapshot_holds_the_weights_at_request_time(autojump_clock: MockClock) -> None:
    async with serving_node(1) as node:
        for fragment in (0, 1):
            node.trainer.run_slice(1)
            live = node.trainer.read(fragment)
            assert torch.equal(await node.values(await node.ask(0, fragment), fragment), live)
            await trio.sleep(10 * SHARED_S)


async def test_concurrent_requests_share_a_snapshot(autojump_clock: MockClock) -> None:
    async with serving_node(3) as node:
        first = await node.ask(0)
        node.trainer.run_slice(1)
        assert await node.ask(1) == first
        await trio.sleep(10 * SHARED_S)
        assert await node.ask(2) != first
        assert node.snapshots.taken == 2


async def test_snapshot_is_retained_until_its_last_requester_asks_again(autojump_clock: MockClock) -> None:
    async with serving_node(2) as node:
        first = await node.ask(0)
        assert await node.ask(1) == first
        for client in (0, 1):
            assert node.store.holds(first)
            node.trainer.run_slice(1)
            await trio.sleep(10 * SHARED_S)
            await node.ask(client)
        assert not node.store.holds(first)


async def test_peers_that_never_return_do_not_fill_the_store(autojump_clock: MockClock) -> None:
    async with serving_node(5) as node:
        snapshots = []
        for client in range(5):
            snapshots.append(await node.ask(client))
            node.trainer.run_slice(1)
            await trio.sleep(10 * SHARED_S)
        assert [node.store.holds(blob) for blob in snapshots] == [False] * (5 - RETAINED_MAX) + [
            True
        ] * RETAINED_MAX


async def test_rapid_requests_cause_few_snapshots(autojump_clock: MockClock) -> None:
    async with serving_node(1) as node:
        start_s = trio.current_time()
        for _ in range(200):
            await node.ask(0)
        assert node.snapshots.taken <= 1 + (trio.current_time() - start_s) / SHARED_S


@pytest.mark.parametrize("fragment", [2, 2**53])
async def test_unknown_fragment_is_refused(autojump_clock: MockClock, fragment: int) -> None:
    async with serving_node(1) as node:
        with pytest.raises(CallRefused, match="2 fragments"):
            await node.ask(0, fragment)


async def test_banned_peer_is_refused(autojump_clock: MockClock) -> None:
    async with serving_node(1) as node:
        while not node.reputation.is_banned(node.clients[0].local.peer):
            node.reputation.penalize(node.clients[0].local.peer, "hash", "lies")
        with pytest.raises(CallRefused, match="does not serve"):
            await node.ask(0)


async def test_request_is_refused_when_the_store_is_full(autojump_clock: MockClock) -> None:
    async with serving_node(1, quota_bytes=100) as node:
        for _ in range(2):
            with pytest.raises(CallRefused, match="no space"):
                await node.ask(0)


async def test_fetch_timeout_grows_with_snapshot_size() -> None:
    timeouts_s: list[float] = []

    class Fetcher:
        async def fetch(self, ref: BlobRef, holders: object, *, timeout_s: float, limiter: object) -> bytes:
            timeouts_s.append(timeout_s)
            raise FetchFailed("not now")

    async def answer(*_: object) -> Snapshot:
        return Snapshot(blob=BlobRef(root=bytes(32), size=4 * 100_000_000))

    swarm: Any = SimpleNamespace(reach=answer, call=answer)
    puller = SnapshotPuller(swarm, bare_instance(SimTrainer), fetcher=Fetcher(), codec=FP32, limiter=None)  # type: ignore[arg-type]
    own: Any = SimpleNamespace(values=torch.empty(100_000_000, device="meta"))
    assert await puller.pull(PeerId("peer"), 0, own, warming_up=False) is None
    assert timeouts_s[0] > 300
