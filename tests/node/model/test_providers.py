"""Members stay connected to a joining node for as long as its model download takes."""

from __future__ import annotations

import trio

from gossamer.gossip.discovery.connection_manager import HELLO_WAIT_S
from gossamer.netsim.world.network import address_of
from gossamer.node.model.providers import BaseProviders
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerInfo
from gossamer.training.spec.run_spec import run_id
from tests.netsim.small_world import open_small_world
from tests.netsim.world.test_world import SPEC


async def test_connections_stay_open_during_a_long_fetch(autojump_clock: object) -> None:
    async with open_small_world(SPEC, machines=2, seed=3) as world:
        nodes = [await world.start(0), await world.start(1, bootstrap=0)]
        await trio.sleep(5)
        async with world.network.open_host(Identity.generate().peer) as transport:
            holders = BaseProviders(
                transport=transport,
                seeds=[PeerInfo(nodes[0].contact.local, (address_of(nodes[0].contact.local),))],
                run=run_id(SPEC),
                agent="test",
                limits=world.network.limits,
            )
            await holders.refresh()
            assert transport.peers() == {node.contact.local for node in nodes}
            await trio.sleep(2 * HELLO_WAIT_S)
            assert transport.peers() == {node.contact.local for node in nodes}
