"""The connection manager on the simulated network: finding the swarm, keeping to one run, and surviving failures."""

import contextlib
import random

import pytest
import trio

from gossamer.common.cbor import decode
from gossamer.common.errors import AddressError, CallRefused, GossamerError, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.connection_manager import HELLO_WAIT_S, PAUSED_HELLO_WAIT_S
from gossamer.gossip.discovery.join_queries import fetch_spec
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, PROTOCOL_VERSION, Hello, WantPeers, WantSpec
from gossamer.gossip.membership.messages import Registers, SignedRegister
from gossamer.gossip.reputation import BAN_S
from gossamer.netsim.world.network import address_of, open_sim_network
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.frames import send_message
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import PeerInfo
from tests.gossip.discovery.world import LIMITS, RUN, SPEC, World, bootstrap_address, wait_for
from tests.gossip.world import IDENTITIES, heartbeat


@pytest.fixture
async def world():
    async with open_sim_network(random.Random(1), limits=LIMITS) as network:
        yield World(network)


async def test_nodes_with_one_bootstrap_peer_become_a_full_mesh(world, autojump_clock):
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for identity in IDENTITIES:
            bootstrap = [bootstrap_address(IDENTITIES[0])] if nodes else []
            nodes.append(await stack.enter_async_context(world.node(identity, bootstrap=bootstrap)))
        began_s = trio.current_time()
        await wait_for(lambda: all(len(node.connections.neighbours) == len(nodes) - 1 for node in nodes))
        assert trio.current_time() - began_s < 10
        assert all(node.connections.problem == "" for node in nodes)
        assert not any(node.reputation.refusals for node in nodes)


async def test_connections_stay_near_their_target_in_a_larger_swarm(world, autojump_clock):
    limits = Limits(links_target=3, peers_max=12)
    crowd = [Identity.generate() for _ in range(16)]
    async with contextlib.AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                world.node(identity, bootstrap=[bootstrap_address(crowd[0])], limits=limits)
            )
            for identity in crowd
        ]
        await wait_for(lambda: all(len(node.table.authors()) == len(crowd) for node in nodes))
        await wait_for(lambda: all(len(node.connections.neighbours) >= 3 for node in nodes))
        await trio.sleep(10)  # A node with enough neighbours must stop dialling.
        assert sum(len(node.connections.neighbours) for node in nodes[1:]) / 15 < 9


async def test_every_peer_is_reachable_despite_a_low_connection_limit(autojump_clock):
    limits = Limits(links_target=3, peers_max=8)
    crowd = [Identity.generate() for _ in range(16)]
    async with (
        open_sim_network(random.Random(1), limits=limits) as network,
        contextlib.AsyncExitStack() as stack,
    ):
        nodes = []
        for identity in crowd:
            known = [bootstrap_address(other) for other in crowd[max(0, len(nodes) - 3) : len(nodes)]]
            nodes.append(
                await stack.enter_async_context(World(network).node(identity, bootstrap=known, limits=limits))
            )
        await wait_for(lambda: all(len(node.table.authors()) == len(crowd) for node in nodes))
        with trio.fail_after(60):
            for identity in crowd[1:]:
                await nodes[0].connections.reach(identity.peer)
                await trio.sleep(1)
            async with trio.open_nursery() as nursery:  # and all at once, as a proposer does
                for identity in crowd[2:]:
                    nursery.start_soon(nodes[1].connections.reach, identity.peer)
        await trio.sleep(20)
        assert all(3 <= len(node.connections.neighbours) <= 6 for node in nodes)


async def test_swarm_outlives_its_bootstrap_peer_and_a_restarted_node_needs_none(world, autojump_clock):
    first, second, third = IDENTITIES[:3]
    async with world.node(second, bootstrap=[bootstrap_address(first)]) as survivor:
        async with world.node(first), world.node(third, bootstrap=[bootstrap_address(first)]):
            await wait_for(lambda: len(survivor.connections.neighbours) == 2)
            # Long enough for the address books to have been saved.
            await trio.sleep(30)
        await wait_for(lambda: survivor.connections.neighbours == [], timeout_s=1)
        async with world.node(third) as restarted:
            await wait_for(lambda: restarted.connections.neighbours == [second.peer])


async def test_bootstrap_peer_that_starts_late_is_found_soon(world, autojump_clock):
    first, second = IDENTITIES[:2]
    async with world.node(second, bootstrap=[bootstrap_address(first)]) as early:
        await trio.sleep(3600)
        assert f"no other node is connected: cannot reach {first.peer}" in early.connections.problem
        assert "there: gossamer invite" in early.connections.problem
        async with world.node(first):
            await wait_for(lambda: early.connections.neighbours == [first.peer], timeout_s=25)
            assert early.connections.problem == ""


async def test_killed_neighbour_is_dropped_and_reconnected(world, autojump_clock):
    first, second = IDENTITIES[:2]
    async with world.node(first) as survivor:
        async with world.node(second, bootstrap=[bootstrap_address(first)]):
            await wait_for(lambda: survivor.connections.neighbours == [second.peer])
        await wait_for(lambda: survivor.connections.neighbours == [], timeout_s=1)
        async with world.node(second):
            await wait_for(lambda: survivor.connections.neighbours == [second.peer])


async def test_nodes_reconnect_after_a_network_partition(world, autojump_clock):
    limits = Limits(links_target=1)
    async with contextlib.AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                world.node(identity, bootstrap=[bootstrap_address(IDENTITIES[0])], limits=limits)
            )
            for identity in IDENTITIES[:4]
        ]
        await wait_for(lambda: all(len(node.table.authors()) == 4 for node in nodes))
        left, right = [n.peer for n in nodes[:2]], [n.peer for n in nodes[2:]]
        world.network.cut(left, right)
        await trio.sleep(300)
        assert not any(set(node.connections.neighbours) & set(right) for node in nodes[:2])
        world.network.heal()
        nodes[0].table.publish("heartbeat", heartbeat(step=77, addresses=[address_of(nodes[0].peer)]), 0.0)
        await wait_for(lambda: len({node.table.versions() for node in nodes}) == 1, timeout_s=300)


@pytest.mark.parametrize(("linked", "dead"), [(2, 0), (1, 2)])
async def test_node_explores_despite_enough_neighbours_or_dead_bootstrap_peers(
    world, autojump_clock, linked, dead
):
    one, lost, *others = IDENTITIES
    limits = Limits(links_target=1, peers_max=4)
    async with contextlib.AsyncExitStack() as stack:
        for identity in (lost, *others[:linked]):
            await stack.enter_async_context(world.node(identity))
        invites = [bootstrap_address(identity) for identity in others[linked : linked + dead]]
        node = await stack.enter_async_context(world.node(one, limits=limits, bootstrap=invites))
        for identity in others[:linked]:
            node.book.add(identity.peer, [address_of(identity.peer)], "heartbeat")
        await wait_for(lambda: len(node.connections.neighbours) == linked)
        await trio.sleep(60)
        node.book.add(lost.peer, [address_of(lost.peer)], "heartbeat")
        await wait_for(lambda: lost.peer in node.connections.neighbours, timeout_s=300)


async def test_peers_of_another_run_disconnect_without_a_ban(world, autojump_clock):
    ours, theirs = IDENTITIES[:2]
    async with (
        world.node(ours) as home,
        world.node(theirs, bootstrap=[bootstrap_address(ours)], spec=b"other") as stranger,
    ):
        await trio.sleep(60)
        assert home.connections.neighbours == stranger.connections.neighbours == []
        assert home.table.authors() == [ours.peer]
        assert "run" in stranger.connections.problem
        assert stranger.reputation.refusals["wrong-run"] > 0
        assert not home.reputation.is_banned(theirs.peer)


async def test_peer_without_a_handshake_is_reported(world, autojump_clock):
    """The peer may be another libp2p program, or a node that is still starting."""
    stranger, ours = IDENTITIES[:2]
    async with (
        world.network.open_host(stranger.peer),
        world.node(ours, bootstrap=[bootstrap_address(stranger)]) as node,
    ):
        await trio.sleep(2 * HELLO_WAIT_S)
        assert f"{stranger.peer} answers at {address_of(stranger.peer)}" in node.connections.problem
        assert "there: gossamer invite" in node.connections.problem


async def test_peer_that_leaves_during_its_handshake_is_not_a_neighbour(world, autojump_clock):
    ours, *others = IDENTITIES
    async with world.node(ours) as node:
        for other in others:
            async with world.network.open_host(other.peer) as host:
                await host.connect(PeerInfo(ours.peer, node.host.local.addresses))
                stream = await host.open_stream(ours.peer, HELLO_PROTOCOL)
                hello = Hello(run=RUN, version=PROTOCOL_VERSION, agent="test/1", addresses=[])
                await send_message(stream, hello)
            await trio.sleep(1)
        assert not node.connections._neighbour_events.connected


async def test_isolation_is_reported_unless_the_peers_left_cleanly(world, autojump_clock):
    one, other = IDENTITIES[:2]
    async with world.node(one) as node:
        async with world.node(other, bootstrap=[bootstrap_address(one)]) as far:
            await wait_for(lambda: node.connections.neighbours == [other.peer])
            await trio.sleep(30)
            assert node.connections.problem == ""
            far.table.publish("heartbeat", heartbeat(leaving=True), trio.current_time())
            await trio.sleep(10)
        await trio.sleep(120)
        assert node.connections.problem == ""
    async with world.node(one) as again:  # A restarted node does not know that the peer left.
        await wait_for(lambda: f"cannot reach {other.peer}" in again.connections.problem, timeout_s=60)


async def test_version_mismatch_is_reported(world, autojump_clock):
    newer, ours = IDENTITIES[:2]

    async def answer(peer, request):
        return Hello(run=RUN, version=PROTOCOL_VERSION + 1, agent="gossamer/9.1.0", addresses=[])

    async with (
        world.network.open_host(newer.peer) as host,
        world.node(ours, bootstrap=[bootstrap_address(newer)]) as node,
    ):
        serve_calls(host, HELLO_PROTOCOL, Hello, answer, limits=LIMITS, on_malformed=lambda peer, error: None)
        await trio.sleep(5)
        assert f"{newer.peer} runs a later version" in node.connections.problem
        assert "gossamer update --to 9.1.0" in node.connections.problem


async def test_banned_peers_are_disconnected_refused_and_forgiven(world, autojump_clock):
    first, second = IDENTITIES[:2]
    async with (
        world.node(first) as judge,
        world.node(second, bootstrap=[bootstrap_address(first)]) as culprit,
    ):
        await wait_for(lambda: judge.connections.neighbours == [second.peer])
        for _ in range(4):
            judge.reputation.penalize(second.peer, "malformed")
        await wait_for(lambda: second.peer not in judge.host.peers(), timeout_s=1)
        with pytest.raises(PeerUnreachable, match="banned"):
            await judge.connections.reach(second.peer)
        await trio.sleep(BAN_S / 2)
        assert culprit.connections.neighbours == []
        await wait_for(lambda: judge.connections.neighbours == [second.peer], timeout_s=BAN_S)


async def test_allowed_peer_is_redialled_although_the_book_is_full_of_blocked_peers(world, autojump_clock):
    one, friend, *others = IDENTITIES
    allowed = {one.peer, friend.peer}
    limits = Limits(links_target=1)
    async with world.node(one, allowed=allowed, limits=limits) as node, world.node(friend) as far:
        for identity in (friend, *others):
            node.book.add(identity.peer, [address_of(identity.peer)], "heartbeat")
        await wait_for(lambda: node.connections.neighbours == [friend.peer])
        world.network.undiallable.add(one.peer)
        world.network.cut([one.peer], [friend.peer])
        await wait_for(lambda: not node.connections.neighbours and not far.connections.neighbours)
        await trio.sleep(30)
        world.network.heal()
        await wait_for(lambda: node.connections.neighbours == [friend.peer])


async def test_reach_connects_or_reports_why_not(world, autojump_clock):
    first, second, third = IDENTITIES[:3]
    async with world.node(first, limits=Limits(links_target=0)) as node, world.node(second):
        with pytest.raises(PeerUnreachable, match="no known address"):
            await node.connections.reach(second.peer)
        node.book.add(second.peer, [address_of(second.peer)], "heartbeat")
        await node.connections.reach(second.peer)
        await node.connections.reach(second.peer)
        assert second.peer in node.host.peers()
        node.book.add(third.peer, [address_of(third.peer)], "heartbeat")
        with pytest.raises(PeerUnreachable, match="did not answer"):
            await node.connections.reach(third.peer)


async def test_tasks_that_reach_one_peer_share_the_attempt(world, autojump_clock, monkeypatch):
    first, absent = IDENTITIES[:2]
    failures = []

    async def reach():
        with pytest.raises(PeerUnreachable):
            await node.connections.reach(absent.peer)

    async with world.node(first, limits=Limits(links_target=0)) as node:
        node.book.add(absent.peer, [address_of(absent.peer)], "heartbeat")
        monkeypatch.setattr(node.book, "failed", lambda peer, *_, **__: failures.append(peer))
        async with trio.open_nursery() as nursery:
            for _ in range(16):
                nursery.start_soon(reach)
        assert failures == [absent.peer]


async def test_lan_hint_is_dialled_immediately(world, autojump_clock):
    first, second = IDENTITIES[:2]
    async with world.node(first) as node, world.node(second):
        await trio.sleep(60)
        assert node.connections.neighbours == []
        node.connections.add_hint(PeerInfo(second.peer, (address_of(second.peer),)), "lan")
        await wait_for(lambda: node.connections.neighbours == [second.peer], timeout_s=1)


async def test_newcomer_fetches_the_spec_and_verifies_its_hash(world, autojump_clock):
    first, newcomer = IDENTITIES[:2]
    async with world.node(first) as member, world.network.open_host(newcomer.peer) as host:
        await host.connect(member.host.local)
        assert (await fetch_spec(host, first.peer, RUN, timeout_s=5)).spec == SPEC
        with pytest.raises(CallRefused, match="run"):
            await fetch_spec(host, first.peer, bytes(32), timeout_s=5)
        member.connections._handshake._specs[RUN] = b"something else"
        with pytest.raises(GossamerError, match="does not match"):
            await fetch_spec(host, first.peer, RUN, timeout_s=5)
        peers = await call(host, first.peer, HELLO_PROTOCOL, WantPeers(count=9), Registers, timeout_s=5)
        [packed] = peers.registers
        assert decode(packed, SignedRegister, bytes_max=1 << 14).author == first.peer
        # The newcomer never sends a hello, so it is eventually disconnected, but not penalized.
        await wait_for(lambda: newcomer.peer not in member.host.peers(), timeout_s=HELLO_WAIT_S + 2)
        assert member.reputation.score(newcomer.peer) == 100.0


@pytest.mark.parametrize("apart", [-1, 1])
async def test_a_node_with_other_rules_is_refused(world, autojump_clock, apart):
    first, other = IDENTITIES[:2]
    async with world.node(first) as member, world.network.open_host(other.peer) as host:
        await host.connect(member.host.local)
        hello = Hello(run=RUN, version=PROTOCOL_VERSION + apart, agent="x", addresses=[])
        with pytest.raises(CallRefused, match="version"):
            await call(host, first.peer, HELLO_PROTOCOL, hello, Hello, timeout_s=5)
        assert member.connections.neighbours == []


async def test_invalid_hellos_are_refused(world, autojump_clock):
    first, stranger = IDENTITIES[:2]
    async with world.node(first) as member, world.network.open_host(stranger.peer) as host:
        await host.connect(member.host.local)
        newer = Hello(run=RUN, version=PROTOCOL_VERSION + 2, agent="x", addresses=[])
        with pytest.raises(CallRefused, match="version"):
            await call(host, first.peer, HELLO_PROTOCOL, newer, Hello, timeout_s=5)
        for garbage in (b"\xff\xff\xff\xff", b"\x00\x00\x00\x02hi"):
            stream = await host.open_stream(first.peer, HELLO_PROTOCOL)
            await stream.send_all(garbage)
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some(1)
        assert member.reputation.refusals["malformed"] == 2
        with pytest.raises(CallRefused):
            await call(host, first.peer, HELLO_PROTOCOL, WantSpec(run=bytes(32)), Hello, timeout_s=5)
        assert member.connections.neighbours == []


async def test_paused_node_disconnects_gracefully_is_rarely_dialled_and_resumes(world, autojump_clock):
    first, second, newcomer = IDENTITIES[:3]
    async with (
        world.node(first) as active,
        world.node(second, bootstrap=[bootstrap_address(first)]) as paused,
        world.network.open_host(newcomer.peer) as host,
    ):
        active.book.add(second.peer, [address_of(second.peer)], "bootstrap")
        await wait_for(lambda: paused.connections.neighbours == [first.peer])
        events = active.host.peer_events()
        paused.connections.pause("enough for today")
        # Still connected, so that it can announce its departure.
        assert paused.connections.neighbours == [first.peer]
        await paused.connections.disconnect_all("resting")
        assert not (await events.receive()).broken
        with pytest.raises(PeerUnreachable, match="paused"):
            await paused.connections.reach(first.peer)
        # A bootstrap peer that does not answer would be tried three times a minute.
        await trio.sleep(1200)
        assert 1200 / 300 - 2 < active.reputation.refusals["resting"] < 1200 / 150 + 2
        assert active.reputation.score(second.peer) == paused.reputation.score(first.peer) == 100.0
        assert paused.connections.problem == "enough for today"
        assert "paused" in active.connections.problem
        # A peer that stays connected has all its requests refused and is soon disconnected.
        await host.connect(paused.host.local)
        for request in (
            WantSpec(run=RUN),
            WantPeers(count=9),
            Hello(run=RUN, version=PROTOCOL_VERSION, agent="x", addresses=[]),
        ):
            with pytest.raises(CallRefused) as refused:
                await call(host, second.peer, HELLO_PROTOCOL, request, Hello, timeout_s=5)
            assert refused.value.code == "resting"
        await wait_for(lambda: paused.host.peers() == set(), timeout_s=PAUSED_HELLO_WAIT_S + 2)
        paused.connections.resume()
        await wait_for(lambda: active.connections.neighbours == [second.peer], timeout_s=2)
        assert paused.connections.problem == active.connections.problem == ""


async def test_malformed_bootstrap_address_is_rejected(world, autojump_clock):
    with pytest.raises(AddressError, match="does not end in /p2p/"):
        async with world.node(IDENTITIES[0], bootstrap=["/ip4/192.0.2.1/tcp/4100"]):
            raise AssertionError("unreachable")
