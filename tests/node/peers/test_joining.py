"""How a joining node dials an invite's addresses, and its error if none of them works."""

import itertools
import random
from types import SimpleNamespace

import pytest
import trio
from blake3 import blake3
from msgspec.structs import replace

from gossamer.cli.views.advice import CommandTarget
from gossamer.common.background import open_service_nursery
from gossamer.common.errors import CallRefused, PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, Hello, SpecBytes, WantSpec
from gossamer.gossip.discovery.versions import mismatch
from gossamer.gossip.presence.messages import DOWNLOADING, Presence
from gossamer.gossip.presence.poller import PresencePoller
from gossamer.netsim.world.network import HOME_LINK, open_sim_network
from gossamer.node.peers import joining
from gossamer.node.peers.joining import SpecFetcher
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES
from tests.node.peers.dht_world import bootstrap_address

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
    assert "any other member" in raised.value.fix
    assert "--home" not in CommandTarget(home="mine").adapt(raised.value.fix)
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


SPEC = b"a spec"
RUN = blake3(SPEC).digest()


async def join_a_starting_peer(monkeypatch, *, run, loads_s):
    """Return the log of a join. The peer reports its presence in ``run`` at once, and serves the spec later."""
    events = []
    monkeypatch.setattr(joining, "log", SimpleNamespace(info=lambda event, **_: events.append(event)))
    presence = Presence(name="", stage=DOWNLOADING, wait_for=0, inherited=False, started=False)

    async def answer(peer, request):
        await trio.lowlevel.checkpoint()
        return SpecBytes(spec=SPEC)

    async def load(host):
        await trio.sleep(loads_s)
        serve_calls(host, HELLO_PROTOCOL, WantSpec, answer, limits=LIMITS, on_malformed=print)

    async with (
        open_sim_network(random.Random(0), link=HOME_LINK) as network,
        network.open_host(IDENTITIES[0].peer) as joiner,
        network.open_host(IDENTITIES[1].peer) as founder,
        open_service_nursery() as services,
    ):
        poller = PresencePoller(founder, run=run, limits=LIMITS, own=lambda: presence, on_presence=print)
        services.start_soon(poller.run, tuple)
        services.start_soon(load, founder)
        fetcher = SpecFetcher(run=RUN, transport=joiner, signer=IDENTITIES[0], limits=LIMITS, wall_time_s=int)
        try:
            spec, _ = await fetcher.fetch_spec([bootstrap_address(founder.local.peer)], None, dht=False)
        except PeerUnreachable as error:
            return error, events
    return spec, events


@pytest.mark.parametrize("refuses", [False, True])
async def test_a_joiner_that_is_too_old_learns_the_members_version(autojump_clock, refuses):
    async def answer(peer, request):
        if refuses:
            raise CallRefused("version", mismatch(replace(request, version=0), "gossamer/1.2.3"))
        return replace(request, agent="gossamer/1.2.3")

    async with (
        open_sim_network(random.Random(0), link=HOME_LINK) as network,
        network.open_host(IDENTITIES[0].peer) as joiner,
        network.open_host(IDENTITIES[1].peer) as member,
    ):
        serve_calls(member, HELLO_PROTOCOL, Hello, answer, limits=LIMITS, on_malformed=print)
        await joiner.connect(member.local)
        fetcher = SpecFetcher(run=RUN, transport=joiner, signer=IDENTITIES[0], limits=LIMITS, wall_time_s=int)
        command = await fetcher.update_to_match(bootstrap_address(member.local.peer), "gossamer/0.8.0")
    assert command == "gossamer update --to 1.2.3"


async def test_a_joiner_waits_with_progress_while_the_founder_loads(autojump_clock, monkeypatch):
    spec, events = await join_a_starting_peer(monkeypatch, run=RUN, loads_s=600)
    assert spec == SPEC
    assert 10 < sum("still downloading" in event for event in events) < 30


async def test_the_wait_for_a_loading_founder_is_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(joining, "LOADING_S_MAX", 180.0)
    error, _ = await join_a_starting_peer(monkeypatch, run=RUN, loads_s=600)
    assert "still loading" in error.why


async def test_a_starting_peer_of_another_run_is_not_waited_for(autojump_clock, monkeypatch):
    error, _ = await join_a_starting_peer(monkeypatch, run=bytes(32), loads_s=600)
    assert isinstance(error, PeerUnreachable)
    assert trio.current_time() < joining.STARTING_S + 5
