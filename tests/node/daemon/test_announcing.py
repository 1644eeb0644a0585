"""A new address reaches provider records and adverts without waiting for their next renewal."""

import random

import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.dht.routing_table import run_key
from gossamer.netsim.world.network import open_sim_network
from gossamer.p2p.identity.advert import read_advert
from tests.gossip.world import IDENTITIES
from tests.node.daemon.control.addresses import CIRCUITS, PUBLIC, RSA_CIRCUIT
from tests.node.peers.dht_world import bootstrap_address, simulated, spec_named


async def test_provider_records_and_adverts_follow_the_addresses(autojump_clock):
    gate_id, founder_id = IDENTITIES[3:5]
    async with (
        open_sim_network(random.Random(1), limits=DEFAULT_LIMITS) as network,
        simulated(network, gate_id, spec_named("other")) as gate,
        simulated(
            network,
            founder_id,
            spec_named("ours"),
            bootstrap=[bootstrap_address(gate_id.peer)],
            advertise="a test",
        ) as founder,
    ):
        await trio.sleep(100)
        founder.contact.adverts.sample()
        founder.contact.own_addresses.set_mapped([PUBLIC])
        founder.contact.own_addresses.set_circuits("public relays", [RSA_CIRCUIT, CIRCUITS[0]])
        await trio.sleep(15)

        (record,) = gate.contact.dht.store.sample(
            run_key(founder.contact.run_id), now_unix_s=trio.current_time()
        )
        advert = read_advert(founder.contact.adverts.sample()[0], trio.current_time())
        assert {PUBLIC, CIRCUITS[0]} <= set(record.addresses)
        assert {f"{each}/p2p/{founder.contact.local}" for each in (PUBLIC, CIRCUITS[0])} <= set(
            advert.claim.addresses
        )
        assert IDENTITIES[1].peer in founder.contact.reachability.relays
        assert RSA_CIRCUIT in record.addresses
