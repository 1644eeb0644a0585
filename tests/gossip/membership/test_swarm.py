"""The default behaviour of Swarm, without a connection manager."""

import random

import pytest

from gossamer.common.errors import MalformedMessage, PeerUnreachable, StreamBroken
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, Hello
from gossamer.netsim.world.network import open_sim_network
from tests.gossip.world import IDENTITIES, RUN, swarm_of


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


@pytest.mark.parametrize(
    ("caller_limits", "server_limits", "error"),
    [
        (Limits(), Limits(), None),
        (Limits(cbor_depth_max=1), Limits(), MalformedMessage),
        (Limits(), Limits(cbor_depth_max=1), StreamBroken),
    ],
)
async def test_depth_limit_applies_to_requests_and_replies(
    autojump_clock: object, caller_limits: Limits, server_limits: Limits, error: type[Exception] | None
) -> None:
    own, other = IDENTITIES[:2]
    hello = Hello(run=RUN, version=1, agent="test", addresses=["/ip4/127.0.0.1/tcp/4100"])  # Two levels deep.

    async def echo(peer: str, request: Hello) -> Hello:
        return request

    async with (
        open_sim_network(random.Random(1)) as network,
        network.open_host(own.peer) as host,
        network.open_host(other.peer) as there,
    ):
        server = swarm_of(there, other, limits=server_limits)
        server.serve(HELLO_PROTOCOL, Hello, echo)
        await host.connect(there.local)
        call = swarm_of(host, own, limits=caller_limits).call(other.peer, HELLO_PROTOCOL, hello, Hello)
        if error is None:
            assert await call == hello
        else:
            with pytest.raises(error):
                await call
        assert server.reputation.refusals["malformed"] == (error is StreamBroken)
