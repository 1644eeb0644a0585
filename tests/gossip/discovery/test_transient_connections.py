"""Transient connections are opened for a request, closed after it, and never count as neighbours."""

import random

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.netsim.world.network import address_of, open_sim_network
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES

US, THEM, THIRD = (identity.peer for identity in IDENTITIES[:3])


def record(peer):
    return PeerInfo(peer, (address_of(peer),))


@pytest.fixture
async def hosts():
    async with (
        open_sim_network(random.Random(1)) as network,
        network.open_host(US) as ours,
        network.open_host(THEM) as theirs,
    ):
        yield ours, theirs


async def test_outbound_peer_is_transient_until_it_disconnects(hosts, autojump_clock):
    ours, _ = hosts
    transient = TransientConnections(ours, inbound_max=0)
    async with transient.connect(record(THEM)):
        assert THEM in ours.peers()
        assert transient.is_transient(THEM)
        assert transient.is_outbound(THEM)
    assert THEM not in ours.peers()
    assert not transient.is_transient(THEM)


async def test_existing_connection_is_reused_and_kept(hosts, autojump_clock):
    ours, _ = hosts
    transient = TransientConnections(ours, inbound_max=0)
    await ours.connect(record(THEM))
    async with transient.connect(record(THEM)):
        assert not transient.is_transient(THEM)
    assert THEM in ours.peers()


async def test_concurrent_requests_share_a_connection_and_none_loses_it(hosts, autojump_clock):
    ours, _ = hosts
    transient = TransientConnections(ours, inbound_max=0)
    rng = random.Random(3)

    async def ask():
        await trio.sleep(rng.random())
        async with transient.connect(record(THEM)):
            for _ in range(4):
                await trio.sleep(0.05 * rng.random())
                assert THEM in ours.peers()

    async with trio.open_nursery() as nursery:
        for _ in range(60):
            nursery.start_soon(ask)
    assert ours.peers() == frozenset()
    assert not transient.is_outbound(THEM)


async def test_unreachable_peer_is_not_left_marked_as_transient(hosts, autojump_clock):
    ours, _ = hosts
    transient = TransientConnections(ours, inbound_max=0)
    with pytest.raises(PeerUnreachable):
        async with transient.connect(record(THIRD)):
            pass
    assert not transient.is_outbound(THIRD)
    await transient.wait_closed(THIRD)


async def test_wait_closed_blocks_while_the_connection_is_in_use(hosts, autojump_clock):
    ours, _ = hosts
    transient = TransientConnections(ours, inbound_max=0)
    async with trio.open_nursery() as nursery, transient.connect(record(THEM)):
        nursery.start_soon(transient.wait_closed, THEM)
        await trio.sleep(1)
        assert len(nursery.child_tasks) == 1


async def test_only_connected_inbound_peers_are_admitted(hosts, autojump_clock):
    ours, theirs = hosts
    transient = TransientConnections(ours, inbound_max=1)
    await ours.connect(record(THEM))
    assert not transient.admit(THEM)  # This connection is outbound.
    await ours.disconnect(THEM, "")
    await trio.sleep(1)
    await theirs.connect(record(US))
    await trio.sleep(1)
    assert transient.admit(THEM)
    assert transient.is_transient(THEM)
    assert not transient.is_outbound(THEM)
    await theirs.disconnect(US, "")
    await trio.sleep(1)
    transient.forget(THEM)
    assert not transient.admit(THEM)  # Already disconnected.
    await theirs.connect(record(US))
    await trio.sleep(1)
    assert transient.admit(THEM)
