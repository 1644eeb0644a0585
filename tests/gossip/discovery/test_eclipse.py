"""Eclipse attacks: an attacker with many peer ids in one address range tries to become a node's only neighbour.

However the attacker floods the address book and however often it dials, the node must keep outbound
connections to honest members if it knows any. Without the defence, the attack succeeds.
"""

import contextlib
import random

import pytest
import trio
from trio.testing import MockClock

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import range_of
from gossamer.gossip.discovery.connection_manager import RECONNECT_PEER_AFTER_S
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, PROTOCOL_VERSION, Hello, WantPeers, WantSpec
from gossamer.gossip.membership.messages import Registers
from gossamer.netsim.world.network import SimHost, SimNetwork, open_sim_network
from gossamer.netsim.world.world import ed25519_signer
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerId, PeerInfo
from tests.gossip.addresses import at
from tests.gossip.discovery.world import RUN, Node, World, wait_for

LIMITS = Limits(peers_max=24, peers_inbound_max=15, links_target=9, address_book_max=256)
HONEST = [ed25519_signer(1, number) for number in range(8)]
VICTIM = ed25519_signer(2, 0)
SYBILS = [ed25519_signer(3, number).peer for number in range(60)]
SYBIL_BLOCK = 200
PAUSE_S = 0.5


def honest_address(number: int) -> str:
    """Return the address of an honest member. Each is in its own range."""
    return at(10 + number, number)


@contextlib.asynccontextmanager
async def open_eclipse():
    async with open_sim_network(random.Random(1), limits=LIMITS) as network:
        for number, identity in enumerate(HONEST):
            network.addresses[identity.peer] = honest_address(number)
        network.addresses[VICTIM.peer] = at(1, 1)
        for number, peer in enumerate(SYBILS):
            network.addresses[peer] = at(SYBIL_BLOCK, number)
        async with contextlib.AsyncExitStack() as stack:
            world = World(network)
            for number, identity in enumerate(HONEST):
                known = [f"{honest_address(0)}/p2p/{HONEST[0].peer}"] if number else []
                await stack.enter_async_context(world.node(identity, bootstrap=known, limits=LIMITS))
            yield world


async def besiege(network: SimNetwork, peer: PeerId) -> None:
    """Run one Sybil node, which completes the handshake, lists no peers, and keeps redialling the victim."""
    async with network.open_host(peer) as host:
        serve_hello(host)
        while True:
            with contextlib.suppress(GossamerError):
                await host.connect(PeerInfo(VICTIM.peer, (at(1, 1),)))
                # A stream that stays open keeps the connection from counting as idle.
                await host.open_stream(VICTIM.peer, HELLO_PROTOCOL)
            await trio.sleep(PAUSE_S)


def serve_hello(host: SimHost) -> None:
    async def answer(_: PeerId, request: Hello | WantSpec | WantPeers) -> Hello | Registers:
        if isinstance(request, Hello):
            addresses = list(host.local.addresses)
            return Hello(run=RUN, version=PROTOCOL_VERSION, agent="sybil", addresses=addresses)
        return Registers(registers=[])

    serve_calls(
        host,
        HELLO_PROTOCOL,
        Hello | WantSpec | WantPeers,
        answer,
        limits=LIMITS,
        on_malformed=lambda peer, error: None,
    )


def honest_neighbours(node: Node) -> list[PeerId]:
    return [identity.peer for identity in HONEST if identity.peer in node.connections.neighbours]


def outbound_ranges(node: Node) -> int:
    dialled = {node.host.dialled(peer) for peer in node.host.peers()} - {None}
    return len({range_of(address) for address in dialled})


def flood(node: Node) -> None:
    """Add the Sybils to the address book, with their real addresses and false ones in the honest members' ranges."""
    for number, peer in enumerate(SYBILS):
        node.book.add(peer, [at(SYBIL_BLOCK, number), at(10 + number % len(HONEST), 77)], "heartbeat")


@pytest.mark.parametrize("defended", [True, False])
async def test_outbound_connections_defeat_an_eclipse(autojump_clock: MockClock, *, defended: bool) -> None:
    """The victim knows all honest members, but the attackers have already taken all of its inbound connections."""
    async with open_eclipse() as world, trio.open_nursery() as siege:
        await trio.sleep(30)
        for peer in SYBILS:
            siege.start_soon(besiege, world.network, peer)
        async with world.node(VICTIM, limits=LIMITS) as victim:
            if not defended:
                victim.connections._outbound_target = 0
            await trio.sleep(5)
            assert len(victim.host.peers()) >= LIMITS.links_target
            flood(victim)
            for number, identity in enumerate(HONEST):
                victim.book.add(identity.peer, [honest_address(number)], "exchange")
            if defended:
                await wait_for(lambda: outbound_ranges(victim) >= 3, timeout_s=90)
                await wait_for(lambda: len(honest_neighbours(victim)) >= 2)
                await wait_for(lambda: {each.peer for each in HONEST} <= set(victim.table.authors()))
            else:
                await trio.sleep(90)
                assert honest_neighbours(victim) == []
                assert victim.table.authors() == [VICTIM.peer]
        siege.cancel_scope.cancel()


async def test_restarted_node_dials_its_reconnect_peers_first(autojump_clock: MockClock) -> None:
    """The saved address book is full of the attacker's entries, and all Sybils dial the node as soon as it starts."""
    async with open_eclipse() as world, trio.open_nursery() as siege:
        async with world.node(
            VICTIM, bootstrap=[f"{honest_address(0)}/p2p/{HONEST[0].peer}"], limits=LIMITS
        ) as victim:
            await wait_for(lambda: len(honest_neighbours(victim)) == len(HONEST))
            await trio.sleep(RECONNECT_PEER_AFTER_S + 60)
            flood(victim)
            await trio.sleep(60)
        for peer in SYBILS:
            siege.start_soon(besiege, world.network, peer)
        async with world.node(VICTIM, limits=LIMITS) as again:
            reconnect_peers = again.book._initial_reconnect_peers
            assert (
                len({range_of(address) for address in reconnect_peers.values()}) == len(reconnect_peers) >= 2
            )
            await wait_for(lambda: set(reconnect_peers) <= set(again.connections.neighbours), timeout_s=5)
        siege.cancel_scope.cancel()
