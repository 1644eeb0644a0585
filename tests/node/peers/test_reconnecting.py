"""Members find each other within a minute of a route returning, however long they were apart."""

import contextlib
import random
from collections import defaultdict

import pytest
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.world import ed25519_signer
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from tests.gossip.world import MemoryDisk, heartbeat
from tests.netsim.waiting import idle
from tests.node.peers.dht_world import bootstrap_address, spec_named

SIGNERS = {signer.peer: signer for signer in (ed25519_signer(94, number) for number in range(4))}
ADA, BO, HUB, OTHER = SIGNERS
HOURS_S = 2 * 3600


class Homes:
    """Nodes that keep their disks across restarts."""

    def __init__(self, network):
        self.network = network
        self._disks = defaultdict(MemoryDisk)

    def move(self, *peers):
        for peer in peers:
            self.network.addresses[peer] = f"/ip4/10.99.0.{list(SIGNERS).index(peer)}/tcp/5000"

    @contextlib.asynccontextmanager
    async def running(self, peer, *invite, run="ours", dht=False, limits=DEFAULT_LIMITS):
        options = ContactOptions(
            agent="test", bootstrap=list(map(bootstrap_address, invite)), limits=limits, dht=dht
        )
        async with self.network.open_host(peer) as host, open_service_nursery() as nursery:
            contact = Contact(
                transport=host,
                disk=self._disks[peer],
                signer=SIGNERS[peer],
                rng=random.Random(peer),
                options=options,
                spec=spec_named(run),
                wall_time_s=trio.current_time,
            )
            if peer != HUB:
                contact.registers.publish(
                    "heartbeat", heartbeat(addresses=list(host.local.addresses)), trio.current_time()
                )
            node = Rendezvous(contact)
            nursery.start_soon(node.run)
            yield contact
            node.stop()
            await trio.sleep(0.1)


@pytest.fixture
async def homes():
    async with open_sim_network(random.Random(1)) as network:
        yield Homes(network)


async def meets(contact, peer):
    with trio.fail_after(60):
        while peer not in contact.connections.neighbours:
            await trio.sleep(0.5)


@pytest.mark.system
@pytest.mark.parametrize("links", [8, 1], ids=["too few neighbours", "enough neighbours"])
async def test_a_member_that_cannot_dial_is_found_after_hours(homes, autojump_clock, links):
    async with homes.running(ADA, limits=Limits(links_target=links)) as ada:
        async with homes.running(BO, ADA):
            await meets(ada, BO)
        homes.network.undiallable |= {ADA}
        async with homes.running(HUB) as hub:
            homes.network.cut([HUB], [BO])
            ada.connections.add_hint(hub.transport.local, "lan")
            await idle(HOURS_S)
            async with homes.running(BO):
                await meets(ada, BO)


async def test_a_partition_of_hours_heals_without_the_founder(homes, autojump_clock):
    async with homes.running(ADA, HUB) as ada, homes.running(BO, HUB):
        async with homes.running(HUB):
            await meets(ada, BO)
        homes.network.cut([ADA], [BO])
        await idle(HOURS_S)
        assert not ada.connections.neighbours
        homes.network.heal()
        await meets(ada, BO)


async def test_a_member_that_moved_remembers_one_that_it_met_briefly(homes, autojump_clock):
    async with homes.running(ADA) as ada, homes.running(BO, ADA):
        await meets(ada, BO)
    homes.move(ADA)
    await trio.sleep(7 * 86400)
    async with homes.running(ADA) as ada, homes.running(BO):
        await meets(ada, BO)


@pytest.mark.sweep
@pytest.mark.parametrize("run", ["ours", "theirs"], ids=["rendezvous", "DHT"])
async def test_members_that_both_moved_meet_when_a_third_node_returns(homes, autojump_clock, run):
    dht = run == "theirs"
    async with (
        homes.running(HUB, run=run, dht=dht),
        homes.running(ADA, HUB, dht=dht) as ada,
        homes.running(BO, HUB, dht=dht),
    ):
        await meets(ada, BO)
        await trio.sleep(30)
    homes.move(ADA, BO)
    async with homes.running(ADA, dht=dht) as ada, homes.running(BO, dht=dht):
        await idle(HOURS_S)
        assert not ada.connections.neighbours
        async with homes.running(HUB, run=run, dht=dht):
            await meets(ada, BO)


@pytest.mark.system
async def test_remembered_dht_nodes_replace_the_bootstrap_peer(homes, autojump_clock):
    async with homes.running(OTHER, HUB, run="third", dht=True):
        async with (
            homes.running(HUB, run="theirs", dht=True),
            homes.running(ADA, HUB, dht=True),
            homes.running(BO, HUB, dht=True),
        ):
            await trio.sleep(300)
        homes.move(ADA, BO)
        await idle(HOURS_S)
        async with homes.running(ADA, dht=True) as ada, homes.running(BO, dht=True):
            await meets(ada, BO)
