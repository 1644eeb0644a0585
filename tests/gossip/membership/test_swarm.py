"""What parts of a node are given to deal with others."""

from __future__ import annotations

import random

import pytest

from gossamer.common.errors import PeerUnreachable
from gossamer.netsim.world.network import open_sim_network
from tests.gossip.world import IDENTITIES, swarm_of


async def test_without_links_only_who_is_connected_can_be_reached(autojump_clock: object) -> None:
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
        assert swarm.alive() == [own.peer], "nobody has heard a heartbeat"
