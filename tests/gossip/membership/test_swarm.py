"""The default behaviour of Swarm, without a connection manager."""

from __future__ import annotations

import random

import pytest

from gossamer.common.errors import PeerUnreachable
from gossamer.netsim.world.network import open_sim_network
from tests.gossip.world import IDENTITIES, swarm_of


async def test_only_connected_peers_are_reachable_without_a_connection_manager(
    autojump_clock: object,
) -> None:
    own, other = IDENTITIES[:2]
    async with (
        open_sim_network(random.Random(1)) as network,
        network.open_host(own.peer) as host,
        network.open_host(other.peer) as there,
    ):
        swarm = swarm_of(host, own)
        with pytest.raises(PeerUnreachable, match="is not connected"):
            await swarm.reach(other.peer)
        await host.connect(there.local)
        await swarm.reach(other.peer)
        assert swarm.alive() == [own.peer], "no heartbeat has arrived"
