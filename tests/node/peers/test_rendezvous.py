"""A rendezvous in the simulated network introduces members without being one."""

import trio
from trio.testing import MockClock

from gossamer.gossip.discovery.join_queries import fetch_spec, members_known_to
from gossamer.netsim.world.network import address_of
from gossamer.netsim.world.queries import head_record_of, merge_count_of
from gossamer.node.downloads.providers import BaseProviders
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerInfo
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import SPEC, finished, global_weights_by_node, live
from tests.node.peers.simulated_rendezvous import rendezvous_on


async def test_members_meet_through_a_rendezvous_and_merge_without_it(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=4, seed=7) as world:
        place = world.machines[3]
        async with rendezvous_on(world, place) as rendezvous:
            nodes = [await world.start(number, bootstrap=3) for number in range(3)]
            await until(lambda: all(merge_count_of(node) == 1 for node in nodes), seconds=60)
            assert sorted(rendezvous.contact.members.peers()) == sorted(node.contact.local for node in nodes)
            # It is excluded from everything simply because it publishes no register.
            for node in nodes:
                assert place.peer in node.contact.transport.peers()
                assert place.peer not in node.contact.registers.authors()
                assert place.peer not in node.contact.members.peers()
            assert rendezvous.contact.registers.authors() == sorted(node.contact.local for node in nodes)
        await until(lambda: finished(nodes), seconds=90)
        assert len(global_weights_by_node(nodes)) == 1
        for node in nodes:
            record = head_record_of(node)
            assert [entry.peer for entry in record.roster] == sorted(node.contact.local for node in nodes)
            assert len(record.contributors) == 3
            assert node.contact.reputation.refusals.total() == 0
        # After a restart it finds the members again from its address book, without bootstrap peers.
        assert live(world) == nodes
        async with rendezvous_on(world, place) as again:
            await until(lambda: len(again.contact.members.peers()) == 3, seconds=30)


async def test_joining_node_gets_spec_members_and_base_through_a_rendezvous(
    autojump_clock: MockClock,
) -> None:
    data = bytes(range(256)) * 40
    async with open_small_world(SPEC, machines=2, seed=8) as world:
        member, place = world.machines
        async with rendezvous_on(world, place):
            node = await world.start(0, bootstrap=1)
            ref = await node.store.put(data, owner="base")
            await until(lambda: place.peer in node.contact.connections.neighbours, seconds=10)
            await trio.sleep(5)
            newcomer = Identity.generate()
            async with world.network.open_host(newcomer.peer) as transport:
                await transport.connect(PeerInfo(place.peer, (address_of(place.peer),)))
                spec = (await fetch_spec(transport, place.peer, run_id(SPEC), timeout_s=5)).spec
                assert spec == canonical_bytes(SPEC)
                known = await members_known_to(transport, place.peer, limits=world.network.limits)
                assert known == [PeerInfo(member.peer, (address_of(member.peer),))]
                holders = BaseProviders(
                    transport=transport,
                    seeds=[PeerInfo(place.peer, (address_of(place.peer),))],
                    run=run_id(SPEC),
                    agent="test",
                    limits=world.network.limits,
                )
                assert await holders.fetch(ref) == data
