"""How a joining node dials an invite's addresses, and its error if none of them works."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.node import joining
from gossamer.node.joining import SpecFetcher
from gossamer.p2p.libp2p.relay.client import circuit_address
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES

LIMITS = Limits()
LAN, PUBLIC = "/ip4/192.168.1.5/tcp/4100", "/ip4/45.3.0.1/tcp/4100"


class SilentNetwork:
    """A transport whose packets are all dropped."""

    local = PeerInfo(IDENTITIES[0].peer, ())

    def __init__(self):
        self.attempts = []

    def dialled(self, peer):
        return None

    async def connect(self, record):
        self.attempts.append(record)
        await trio.sleep(LIMITS.dial_timeout_s)
        raise PeerUnreachable("no address answered in time")


@pytest.mark.parametrize(
    ("addresses", "cause"),
    [
        (["/ip4/127.0.0.1/tcp/4100"], "loopback"),
        ([LAN, "/ip4/10.0.0.5/tcp/4100"], "private"),
        ([LAN, "/ip4/100.101.2.3/tcp/4100"], "overlay"),
        ([LAN, "/ip6/2a00:1450::5/tcp/4100"], "IPv6"),
        ([LAN, PUBLIC], "not forwarded"),
        ([circuit_address(PUBLIC, IDENTITIES[2].peer), LAN], "relays"),
    ],
)
async def test_unreachable_addresses_cost_one_timeout_and_are_explained(
    autojump_clock, monkeypatch, addresses, cause
):
    logged_s = [trio.current_time()]
    monkeypatch.setattr(
        joining, "log", SimpleNamespace(info=lambda *_, **__: logged_s.append(trio.current_time()))
    )
    network, inviter = SilentNetwork(), IDENTITIES[1].peer
    fetcher = SpecFetcher(
        run=bytes(32), transport=network, signer=IDENTITIES[0], limits=LIMITS, wall_time_s=lambda: 0
    )
    with pytest.raises(PeerUnreachable) as raised:
        await fetcher.fetch_spec([f"{each}/p2p/{inviter}" for each in addresses], None, dht=True)
    assert cause in raised.value.what
    assert network.attempts == [PeerInfo(inviter, tuple(addresses))]
    assert max(b - a for a, b in itertools.pairwise([*logged_s, trio.current_time()])) <= 5


async def test_an_inviter_with_the_same_private_address_is_dialled_at_its_others(autojump_clock):
    network, inviter = SilentNetwork(), IDENTITIES[1].peer
    network.local = PeerInfo(network.local.peer, (LAN,))
    fetcher = SpecFetcher(
        run=bytes(32), transport=network, signer=IDENTITIES[0], limits=LIMITS, wall_time_s=lambda: 0
    )
    with pytest.raises(PeerUnreachable):
        await fetcher.fetch_spec([f"{each}/p2p/{inviter}" for each in (LAN, PUBLIC)], None, dht=True)
    assert network.attempts == [PeerInfo(inviter, (PUBLIC,))]
