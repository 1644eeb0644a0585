"""Reachability: combining dial-back replies, and limiting which addresses a request can make a node dial."""

import contextlib
import random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import CallRefused, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import best_public_address
from gossamer.gossip.discovery.messages import REACH_PROTOCOL, DialBack, WantDialBack
from gossamer.gossip.discovery.reachability import (
    IDLE_POLL_S,
    PORTS_MAX,
    RECHECK_S,
    Reachability,
    ReachabilityResult,
    combine_dial_backs,
    dial_back_targets,
    unanswered,
)
from gossamer.netsim.world.network import open_sim_network
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerInfo
from tests.gossip.discovery.world import World, bootstrap_address, wait_for
from tests.gossip.world import IDENTITIES

LIMITS = Limits()
HERE = "/ip4/45.1.0.7/tcp/4100"
RELAY = IDENTITIES[0].peer


def reply(host="45.1.0.7", *answered):
    return DialBack(host=host, answered=list(answered))


@pytest.mark.parametrize(
    ("replies", "verdict"),
    [
        ([], ReachabilityResult("unknown", ())),
        (
            [reply("192.168.1.9", "/ip4/192.168.1.9/tcp/4100"), reply("127.0.0.1")],
            ReachabilityResult("unknown", ()),
        ),
        ([reply("no address at all", HERE)], ReachabilityResult("unknown", ())),
        ([reply("224.0.0.7", "/ip4/224.0.0.7/tcp/4100")], ReachabilityResult("unknown", ())),
        ([reply("ff0e::7", "/ip6/ff0e::7/tcp/4100")], ReachabilityResult("unknown", ())),
        ([reply("2600::7%x", "/ip6/2600::7%x/tcp/4100")], ReachabilityResult("unknown", ())),
        ([reply()], ReachabilityResult("private", ())),
        ([reply("45.1.0.7", HERE)], ReachabilityResult("public", (HERE,))),
        ([reply("45.1.0.7", HERE), reply(), reply()], ReachabilityResult("private", ())),
        ([reply("45.1.0.7", HERE), reply("45.1.0.7", HERE), reply()], ReachabilityResult("public", (HERE,))),
        ([reply("45.1.0.7", HERE), reply("10.0.0.1")], ReachabilityResult("public", (HERE,))),
        ([reply("45.1.0.7", HERE, HERE, HERE), reply(), reply()], ReachabilityResult("private", ())),
    ],
)
def test_half_of_the_conclusive_replies_decide(replies, verdict):
    assert combine_dial_backs(replies, [HERE]) == verdict


def test_reported_addresses_that_were_not_requested_are_ignored():
    lies = ("/ip4/203.0.113.9/tcp/4100", "/ip4/45.1.0.7/tcp/22", "nonsense", "/dns/example.org/tcp/4100")
    assert combine_dial_backs([reply("45.1.0.7", *lies)], [HERE]) == ReachabilityResult("private", ())
    # The claimed port, at the address of a router that forwards it.
    seen = [reply("45.1.0.7", HERE, *lies)]
    assert combine_dial_backs(seen, ["/ip4/192.168.1.5/tcp/4100"]) == ReachabilityResult("public", (HERE,))


@given(st.lists(st.builds(DialBack, host=st.text(max_size=20), answered=st.lists(st.text(), max_size=8))))
def test_arbitrary_replies_yield_a_result(replies):
    verdict = combine_dial_backs(replies, [HERE])
    assert set(verdict.addresses) <= {address for each in replies for address in each.answered}


def test_request_cannot_target_a_third_party():
    claimed = [
        "/ip4/192.168.1.5/tcp/4100",
        "/ip4/203.0.113.9/tcp/22",
        "/ip4/203.0.113.9/tcp/4100",
        "/dns/example.org/tcp/443",
        circuit_address("/ip4/203.0.113.9/tcp/80", RELAY),
    ]
    assert dial_back_targets("45.1.0.7", claimed) == [HERE, "/ip4/45.1.0.7/tcp/22"]
    assert dial_back_targets("2001:db8::7", ["/ip6/fe80::1/tcp/4100"]) == ["/ip6/2001:db8::7/tcp/4100"]
    many = [f"/ip4/45.1.0.7/tcp/{port}" for port in range(1, 9)]
    assert dial_back_targets("45.1.0.7", many) == many[:PORTS_MAX]


def test_best_public_address_is_the_most_widely_reachable():
    local, routed, name = "/ip4/192.168.1.5/tcp/4100", "/ip4/45.1.0.9/tcp/4100", "/dns/example.org/tcp/4100"
    circuit = circuit_address(routed, RELAY)
    assert best_public_address([local, circuit, routed]) == routed
    assert best_public_address([local, circuit]) == circuit
    assert best_public_address([local, name, circuit]) == name
    assert best_public_address([local, "/ip4/10.0.0.1/tcp/1"]) == local
    assert best_public_address([circuit_address(local, RELAY), local]) == circuit_address(local, RELAY)


# --- over the simulated network -----------------------------------------------------------------------------------


class Named:
    """A host that announces a DNS name instead of its address, as with the ``announce`` setting."""

    def __init__(self, host, name):
        self._host = host
        self._name = name
        self.relays_for_others = None
        self.announce(())

    def __getattr__(self, attribute):
        return getattr(self._host, attribute)

    def announce(self, addresses, relayed=()):
        self.local = PeerInfo(self._host.local.peer, (*addresses, self._name, *relayed))

    def offer_relay(self, offered):
        self.relays_for_others = offered


@contextlib.asynccontextmanager
async def swarm(*, hidden=(), routed=True, names=None):
    """Yield five nodes that bootstrap from the first. The ``hidden`` ones can dial but cannot be dialled.

    ``names`` maps node numbers to the DNS names that they announce.
    """
    async with (
        open_sim_network(random.Random(1), limits=LIMITS) as network,
        contextlib.AsyncExitStack() as stack,
    ):
        world, nodes = World(network), []
        nursery = await stack.enter_async_context(open_service_nursery())
        for number, identity in enumerate(IDENTITIES[:5]):
            if routed:
                network.addresses[identity.peer] = f"/ip4/45.{number}.0.1/tcp/4100"
            if number in hidden:
                network.undiallable.add(identity.peer)
        for number, identity in enumerate(IDENTITIES[:5]):
            first = IDENTITIES[0]
            address = (
                f"{network.addresses[first.peer]}/p2p/{first.peer}" if routed else bootstrap_address(first)
            )
            bootstrap = [address] if nodes else []
            node = await stack.enter_async_context(world.node(identity, bootstrap=bootstrap))
            node.changes = []
            if names and number in names:
                node.swarm.transport = node.host = Named(node.host, names[number])
            node.reachability = Reachability(node.swarm, connections=node.connections, book=node.book)
            node.reachability.on_change(lambda node=node: node.changes.append(node.host.local.addresses))
            nursery.start_soon(node.reachability.run)
            nodes.append(node)
        yield nodes, network


async def test_each_node_finds_out_whether_it_can_be_dialled(autojump_clock):
    async with swarm(hidden=(2, 4)) as (nodes, _):
        await wait_for(lambda: all(node.reachability.reach != "unknown" for node in nodes))
        assert [node.reachability.reach for node in nodes] == [
            "public",
            "public",
            "private",
            "public",
            "private",
        ]
        assert not any(node.reputation.refusals for node in nodes)
        assert not any(node.reachability.relays for node in nodes), "the simulator has no relays"
        assert not any(node.changes for node in nodes), "so no address has changed"


async def test_node_that_announces_only_a_dns_name_is_checked_by_port(autojump_clock):
    """Neighbours do not dial DNS names, so the node would otherwise count as unreachable."""
    right, wrong = "/dns/node.example.org/tcp/4100", "/dns/node.example.org/tcp/4101"
    async with swarm(names={2: right, 3: wrong}) as (nodes, _):
        await wait_for(lambda: all(node.reachability.reach != "unknown" for node in nodes))
        assert [node.reachability.reach for node in nodes[2:4]] == ["public", "private"]
        assert [node.host.relays_for_others for node in nodes[2:4]] == [True, False]
        assert [node.host.local.addresses for node in nodes[2:4]] == [(right,), (wrong,)]


async def test_no_dial_backs_on_a_local_network(autojump_clock):
    async with swarm(hidden=(2,), routed=False) as (nodes, _):
        await trio.sleep(10 * IDLE_POLL_S)
        assert all(node.connections.neighbours for node in nodes)
        assert all(node.reachability.reach == "unknown" for node in nodes)


async def test_change_of_reachability_is_detected(autojump_clock):
    async with swarm() as (nodes, network):
        await wait_for(lambda: all(node.reachability.reach == "public" for node in nodes))
        network.undiallable.add(nodes[3].peer)
        await trio.sleep(RECHECK_S + 60)
        assert nodes[3].reachability.reach == "private"
        network.undiallable.clear()
        # The node moves to another network. It checks again as soon as it has reconnected.
        cut = network.cut([nodes[3].peer], [node.peer for node in nodes if node is not nodes[3]])
        await wait_for(lambda: nodes[3].reachability.reach == "unknown", timeout_s=120)
        network.heal([cut])
        await wait_for(lambda: nodes[3].reachability.reach == "public", timeout_s=120)


async def test_new_port_mapping_is_checked_immediately_and_announced_first(autojump_clock):
    """This also holds if the port is mapped while a check is in progress."""
    mapped = "/ip4/45.3.0.1/tcp/4101"
    async with swarm(hidden=(3,)) as (nodes, _):
        asked, opened = trio.Event(), set()

        async def answers_at(peer, address):
            asked.set()
            await trio.sleep(5)
            if address not in opened:
                raise PeerUnreachable(address)

        for node in nodes:
            node.host.answers_at = answers_at
        hidden = nodes[3].reachability
        hidden.mapped_at(["/ip4/45.3.0.1/tcp/4102"])
        await wait_for(lambda: hidden.reach == "private")
        hidden.mapped_at([])
        asked = trio.Event()
        await asked.wait()
        opened.add(mapped)
        hidden.mapped_at([mapped])
        await trio.sleep(3 * IDLE_POLL_S)
        assert hidden.reach == "public"
        assert nodes[3].host.local.addresses[0] == mapped
        assert "/ip4/45.3.0.1/tcp/4102" not in nodes[3].host.local.addresses
        opened.clear()
        hidden.mapped_at([])
        await trio.sleep(3 * IDLE_POLL_S)
        assert hidden.reach == "private"


async def test_mapped_address_is_announced_at_once_and_withdrawn_if_it_does_not_answer(autojump_clock):
    mapped = "/ip4/45.3.0.1/tcp/4101"
    async with swarm(hidden=(3,)) as (nodes, _):
        nodes[3].reachability.mapped_at([mapped])
        assert [addresses[0] for addresses in nodes[3].changes] == [mapped]
        await wait_for(lambda: nodes[3].reachability.reach == "private")
        assert mapped not in nodes[3].host.local.addresses


def test_only_an_address_whose_dial_failed_is_withdrawn():
    """Neighbours dial only the host that they see, which may be an IPv6 address while the mapping is for IPv4."""
    assert unanswered([reply("2a00:1450::7")], [HERE]) == {"/ip6/2a00:1450::7/tcp/4100"}
    assert unanswered([reply(), reply("10.0.0.1")], [HERE]) == {HERE}
    assert not unanswered([reply(), reply("45.1.0.7", HERE)], [HERE])


async def test_one_request_per_peer_is_served_at_a_time(autojump_clock):
    async with swarm(hidden=(1,)) as (nodes, _):
        await wait_for(lambda: nodes[0].peer in nodes[1].connections.neighbours)
        refused = []

        async def ask():
            try:
                return await call(
                    nodes[1].host,
                    nodes[0].peer,
                    REACH_PROTOCOL,
                    WantDialBack(addresses=list(nodes[1].host.local.addresses)),
                    DialBack,
                    timeout_s=15,
                )
            except CallRefused as error:
                refused.append(error.code)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(ask)
        assert len(refused) >= 2
        assert set(refused) == {"busy"}
