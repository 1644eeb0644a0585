"""The DHT on the simulated network: a newcomer finds a run from its id and the address of a node of any run."""

import contextlib
import random

import pytest
import trio
from trio.testing import MockClock

from gossamer.common.errors import CallRefused, OtherRun, ProtocolUnsupported
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.adverts import ASK_S, fetch_adverts
from gossamer.gossip.discovery.connection_manager import HELLO_WAIT_S
from gossamer.gossip.discovery.dht.routing_table import run_key
from gossamer.gossip.discovery.dht.service import SEARCHING_S_MAX, STALE_S
from gossamer.gossip.discovery.messages import (
    DHT_PROTOCOL,
    HELLO_PROTOCOL,
    Find,
    FindReply,
    Hello,
    WantPeers,
    WantSpec,
)
from gossamer.gossip.discovery.transient_connections import INBOUND_TRANSIENT_MAX
from gossamer.netsim.world.network import address_of, open_sim_network
from gossamer.netsim.world.world import ed25519_signer
from gossamer.node.daemon.control.replies import list_adverts
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.p2p.identity.advert import read_advert
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import PeerId, PeerInfo
from gossamer.training.spec.run_spec import run_id
from tests.gossip.world import heartbeat
from tests.node.peers.dht_world import (
    LIES,
    bootstrap_address,
    run_liar,
    run_node,
    simulated,
    spec_named,
    time_to_find,
)

RUNS = [spec_named(f"run-{number}") for number in range(3)]
HOSTS = [ed25519_signer(31, number) for number in range(13)]
LIARS = [ed25519_signer(32, number) for number in range(len(LIES))]
GATE = HOSTS[0].peer
WARM_S = 30.0
FOUND_S_MAX = 30.0


async def test_newcomer_finds_its_swarm_despite_dead_and_hostile_nodes(autojump_clock: MockClock) -> None:
    """Twelve honest hosts of three runs and six liars. Then four honest hosts die, two of them silently."""
    nodes: dict[PeerId, Rendezvous] = {}
    key = run_key(run_id(RUNS[1]))
    async with open_sim_network(random.Random(1)) as network, trio.open_nursery() as nursery:
        gate = PeerInfo(GATE, (address_of(GATE),))
        for number, identity in enumerate(HOSTS[:12]):
            bootstrap = [bootstrap_address(GATE)] if number else []
            nursery.start_soon(run_node, network, identity, RUNS[number % 3], nodes, bootstrap)
        for how, identity in zip(LIES, LIARS, strict=True):
            nursery.start_soon(run_liar, network, identity, how, key, gate)
        await trio.sleep(WARM_S)
        known = {
            liar.peer
            for liar in LIARS
            for node in nodes.values()
            if liar.peer in node.contact.dht.client.table
        }
        assert len(known) >= len(LIARS) - 1  # The liars have made it into routing tables.
        for _ in range(2):
            assert await time_to_find(network, RUNS[1], bootstrap_address(GATE)) < FOUND_S_MAX
        for number in (1, 4, 6, 8):
            (network.crash if number < 5 else network.power_off)(HOSTS[number].peer)
        for _ in range(3):
            assert await time_to_find(network, RUNS[1], bootstrap_address(GATE)) < FOUND_S_MAX
        # No honest node has penalized another honest node.
        for node in nodes.values():
            assert all(node.contact.reputation.score(peer) > 90 for peer in nodes)
        nursery.cancel_scope.cancel()


async def test_members_find_each_other_through_a_node_of_another_run(
    autojump_clock: MockClock,
) -> None:
    """The registers of each run also stay within that run."""
    first, second, third = HOSTS[1:4]
    async with (
        open_sim_network(random.Random(2)) as network,
        simulated(network, HOSTS[0], RUNS[0]) as gate,
        simulated(network, first, RUNS[1], bootstrap=[bootstrap_address(GATE)]) as one,
        simulated(network, second, RUNS[1], bootstrap=[bootstrap_address(GATE)]) as other,
        simulated(network, third, RUNS[0], bootstrap=[bootstrap_address(GATE)]) as member,
    ):
        for node in (gate, one, other, member):
            node.contact.registers.publish(
                "heartbeat", heartbeat(addresses=list(node.contact.transport.local.addresses)), 0.0
            )
        with trio.fail_after(60):
            while second.peer not in one.contact.connections.neighbours:
                await trio.sleep(0.5)
        await trio.sleep(120)
        assert gate.contact.connections.neighbours == [third.peer]
        assert set(gate.contact.registers.authors()) == {GATE, third.peer}
        assert (
            set(one.contact.registers.authors())
            == set(other.contact.registers.authors())
            == {first.peer, second.peer}
        )
        for node in (gate, one, other, member):
            assert set(node.contact.reputation.refusals) <= {"wrong-run"}
            # A foreign bootstrap peer is dialled as a member once in five minutes, not once a second.
            assert node.contact.reputation.refusals["wrong-run"] <= 2


async def test_dht_is_silent_without_contacts_and_can_be_disabled(autojump_clock: MockClock) -> None:
    stranger = Identity.generate()
    async with (
        open_sim_network(random.Random(3)) as network,
        simulated(network, HOSTS[0], RUNS[0]) as alone,
        simulated(network, HOSTS[1], RUNS[0], dht=False) as disabled,
        network.open_host(stranger.peer) as host,
    ):
        await trio.sleep(300)
        assert alone.contact.transport.traffic().bytes_sent == 0
        assert list_adverts(disabled.contact) == {"adverts": []}
        record = PeerInfo(HOSTS[1].peer, (address_of(HOSTS[1].peer),))
        await host.connect(record)
        with pytest.raises(ProtocolUnsupported):
            await call(
                host, record.peer, DHT_PROTOCOL, Find(key=bytes(32), addresses=[]), FindReply, timeout_s=5
            )
        with pytest.raises(OtherRun):
            await time_to_find(network, RUNS[1], bootstrap_address(HOSTS[1].peer))


async def test_adverts_reach_nodes_of_other_runs(autojump_clock: MockClock) -> None:
    """Two runs share only the gate, which is in a third run. An outsider asks a node of one about the other."""
    outsider = Identity.generate()
    async with (
        open_sim_network(random.Random(5)) as network,
        simulated(network, HOSTS[0], RUNS[0]),
        simulated(network, HOSTS[1], RUNS[1], bootstrap=[bootstrap_address(GATE)], advertise="for all"),
        simulated(network, HOSTS[2], RUNS[2], bootstrap=[bootstrap_address(GATE)]) as other,
        network.open_host(outsider.peer) as host,
    ):
        with trio.fail_after(20 * ASK_S):  # The peer to ask is chosen at random each time.
            while not len(other.contact.adverts.table):
                await trio.sleep(10)
        await host.connect(PeerInfo(other.contact.local, other.contact.transport.local.addresses))
        (line,) = await fetch_adverts(host, other.contact.local)
        advert = read_advert(line, trio.current_time())
        assert (advert.claim.about, advert.claim.run) == ("for all", run_id(RUNS[1]).hex())
        assert advert.claim.addresses[0] == bootstrap_address(HOSTS[1].peer)
        assert list_adverts(other.contact) == {"adverts": [line.decode()]}
        assert set(other.contact.reputation.refusals) <= {"wrong-run"}


async def test_paused_node_is_silent_and_announces_itself_after_resuming(
    autojump_clock: MockClock,
) -> None:
    key = run_key(run_id(RUNS[1]))
    async with (
        open_sim_network(random.Random(6)) as network,
        simulated(network, HOSTS[0], RUNS[0]) as gate,
        simulated(network, HOSTS[1], RUNS[1], bootstrap=[bootstrap_address(GATE)]) as paused,
    ):
        await trio.sleep(WARM_S)
        (original,) = gate.contact.dht.store.sample(key, now_unix_s=trio.current_time())
        await paused.contact.pause("enough for today")
        await trio.sleep(10)
        before = paused.contact.transport.traffic()
        await gate.contact.transport.connect(paused.contact.transport.local)
        with pytest.raises(CallRefused) as refused:
            await call(
                gate.contact.transport,
                paused.contact.local,
                DHT_PROTOCOL,
                Find(key=key, addresses=[]),
                FindReply,
                timeout_s=5,
            )
        assert refused.value.code == "resting"
        await trio.sleep(10)  # By now the paused node has disconnected the gate.
        await gate.contact.transport.connect(paused.contact.transport.local)
        with pytest.raises(CallRefused) as refused:
            await fetch_adverts(gate.contact.transport, paused.contact.local)
        assert refused.value.code == "resting"
        await trio.sleep(STALE_S)
        after = paused.contact.transport.traffic()
        assert after.bytes_sent - before.bytes_sent < 2000
        assert gate.contact.dht.store.sample(key, now_unix_s=trio.current_time()) == [original]
        paused.contact.resume()
        await trio.sleep(2 * SEARCHING_S_MAX)
        (renewed,) = gate.contact.dht.store.sample(key, now_unix_s=trio.current_time())
        assert renewed.expires_unix_s > original.expires_unix_s + STALE_S


async def test_inbound_transient_connections_are_bounded_and_leave_neighbours_alone(
    autojump_clock: MockClock,
) -> None:
    """More peers of another run connect than are admitted, and none of them leaves by itself."""
    async with (
        open_sim_network(random.Random(4)) as network,
        simulated(network, HOSTS[0], RUNS[0]) as node,
        simulated(network, HOSTS[1], RUNS[0], bootstrap=[bootstrap_address(GATE)]) as member,
        contextlib.AsyncExitStack() as stack,
    ):
        await trio.sleep(5)
        for number in range(INBOUND_TRANSIENT_MAX + 4):
            outsider = ed25519_signer(33, number)
            host = await stack.enter_async_context(network.open_host(outsider.peer))
            serve_calls(
                host,
                HELLO_PROTOCOL,
                Hello | WantSpec | WantPeers,
                refuse_as_other_run,
                limits=DEFAULT_LIMITS,
                on_malformed=lambda peer, error: None,
            )
            await host.connect(PeerInfo(GATE, (address_of(GATE),)))
        await trio.sleep(3)
        assert len(node.contact.transport.peers()) == INBOUND_TRANSIENT_MAX + 1
        assert node.contact.connections.neighbours == [member.contact.local]
        await trio.sleep(HELLO_WAIT_S)
        assert node.contact.transport.peers() == {member.contact.local}


async def refuse_as_other_run(peer: PeerId, request: Hello | WantSpec | WantPeers) -> Hello:
    raise CallRefused("wrong-run", "this is another one")
