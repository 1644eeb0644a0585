"""The addresses that a node announces and puts in its invites, and the audience of those invites."""

import contextlib
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.cli.views.invite_advice import advice
from gossamer.common.background import open_service_nursery
from gossamer.common.errors import AddressError
from gossamer.gossip.address_ranges import scope_of
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.own_addresses import REPORTS_MAX, OwnAddresses
from gossamer.node.daemon.control.invites import parse_public_address
from gossamer.node.daemon.control.replies import make_invite
from gossamer.node.daemon.control.socket import MakeInvite
from gossamer.node.daemon.network.port_mapping import RETRY_S, PortMapping
from gossamer.p2p.circuits import circuit_address
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.transport import PeerInfo
from tests.gossip.world import IDENTITIES
from tests.node.daemon.control.addresses import CIRCUITS, PUBLIC, RSA_CIRCUIT
from tests.node.daemon.network.fake_router import OUTSIDE, FakeRouter

PEER = IDENTITIES[0].peer
LAN = "/ip4/192.168.1.5/tcp/4100"
OVERLAY = "/ip4/100.101.2.3/tcp/4100"
IPV6 = "/ip6/2a00:1450::5/tcp/4100"


class Transport:
    def __init__(self, interfaces):
        self.interfaces = interfaces
        self.announce(())

    def announce(self, addresses, relayed=()):
        self.local = PeerInfo(PEER, tuple(dict.fromkeys((*addresses, *self.interfaces, *relayed))))


def node(*interfaces, listening=("/ip4/0.0.0.0/tcp/4100",)):
    return OwnAddresses(Transport(interfaces or (LAN,)), listening)


def invite(own, *members, **request):
    inviter = SimpleNamespace(
        first_run_id=bytes(32), swarm_key=None, own_addresses=own, known_addresses=lambda: members
    )
    answer = make_invite(inviter, MakeInvite(**request), lambda: 0)
    addresses = Invite.parse(answer["invite"], now_unix_s=0).addresses
    return SimpleNamespace(
        **answer,
        addresses=[each.removesuffix(f"/p2p/{PEER}") for each in addresses],
        text="\n".join(advice(answer["audience"], answer["network"], answer["pending"])),
    )


@pytest.mark.parametrize(
    ("address", "scope"),
    [
        (PUBLIC, "anyone"),
        ("/dns/node.example.org/tcp/1", "anyone"),
        (CIRCUITS[0], "anyone"),
        (IPV6, "ipv6"),
        (OVERLAY, "overlay"),
        ("/ip6/fd7a:115c:a1e0::5/tcp/1", "overlay"),
        ("/dns4/box.tail1234.ts.net/tcp/1", "overlay"),
        (LAN, "local-network"),
        ("/ip6/fd00::5/tcp/1", "local-network"),
        ("/dns/box.local/tcp/1", "local-network"),
        ("/dns/box/tcp/1", "local-network"),
        (circuit_address(LAN, PEER), "local-network"),
        ("/ip4/127.0.0.1/tcp/1", "this-machine"),
        ("/dns/localhost/tcp/1", "this-machine"),
    ],
)
def test_the_audience_of_a_single_address(address, scope):
    assert scope_of(address) == invite(node(address)).audience == scope


def test_a_mapped_address_is_announced_before_anyone_confirms_it():
    own, changes = node(), []
    own.on_change(lambda: changes.append(own.transport.local.addresses))
    own.set_mapped([PUBLIC])
    own.set_router_host(OUTSIDE)
    assert changes == [(PUBLIC, LAN)]
    assert (invite(own).addresses, invite(own).audience) == ([PUBLIC, LAN], "anyone")
    assert invite(own, peers=1).addresses == [PUBLIC]


def test_a_failed_dial_back_removes_a_mapped_address():
    own = node()
    own.set_mapped([PUBLIC])
    own.set_checked([], [PUBLIC])
    result = invite(own)
    assert (result.addresses, result.audience) == ([LAN], "local-network")
    assert f"could not connect to {PUBLIC}" in result.text


def test_an_observed_address_is_included_but_not_promised():
    own = node()
    own.observe("a peer", OUTSIDE)
    result = invite(own)
    assert (result.addresses, result.audience, result.network.unverified) == (
        [LAN, PUBLIC],
        "local-network",
        (PUBLIC,),
    )
    assert "forward TCP port 4100 on your router to 192.168.1.5; this invite then works" in result.text


def test_a_forwarded_port_stays_trusted_after_the_peer_that_confirmed_it_has_left():
    own = node()
    own.observe("a peer", OUTSIDE)
    own.set_checked([PUBLIC], [])
    own.set_checked([], [])
    assert (invite(own).addresses, invite(own).audience) == ([PUBLIC, LAN], "anyone")


def test_a_public_interface_is_not_doubted_when_peers_report_it():
    own = node(PUBLIC)
    own.observe("a peer", OUTSIDE)
    assert (invite(own).addresses, invite(own).audience) == ([PUBLIC], "anyone")


def test_the_majority_of_recent_reports_decides_and_junk_is_ignored():
    own = node()
    for reporter, host in enumerate([OUTSIDE, OUTSIDE, "46.0.0.1", "10.0.0.1", "nonsense", "224.0.0.1"]):
        own.observe(str(reporter), host)
    assert own.guessed == (PUBLIC,)
    for reporter in range(REPORTS_MAX):
        own.observe(f"later {reporter}", "47.0.0.1")
    assert own.guessed == ("/ip4/47.0.0.1/tcp/4100",)


def test_reports_are_forgotten_when_the_machine_or_its_router_gets_a_new_address():
    own = node()
    own.set_router_host("47.0.0.1")
    for peer in "ab":
        own.observe(peer, "47.0.0.1")
    own.set_router_host(OUTSIDE)
    assert (own.guessed, own.behind_second_nat) == ((PUBLIC,), False)
    own.set_router_host("")
    own.observe("a", OUTSIDE)
    own.transport.interfaces = ("/ip4/10.0.0.5/tcp/4100",)
    own.set_mapped([])
    assert own.transport.local.addresses == own.transport.interfaces


@pytest.mark.parametrize("listening", [(), ("/ip4/127.0.0.1/tcp/4100",), ("/ip6/::/tcp/4100",)])
def test_nothing_is_guessed_without_a_socket_that_could_be_forwarded_to(listening):
    own = node(listening=listening)
    own.observe("a peer", OUTSIDE)
    assert own.transport.local.addresses == (LAN,)


def test_an_invite_has_every_kind_of_address_and_other_members():
    own = node(LAN, OVERLAY)
    own.observe("a relay", OUTSIDE)
    own.set_circuits("public relays", CIRCUITS)
    near, far = (
        f"/ip4/192.168.1.9/tcp/1/p2p/{IDENTITIES[3].peer}",
        f"/ip4/47.0.0.1/tcp/1/p2p/{IDENTITIES[4].peer}",
    )
    assert invite(own).addresses == [*CIRCUITS, OVERLAY, LAN, PUBLIC]
    assert invite(own, near, far).addresses == [*CIRCUITS, far, near, OVERLAY, LAN]
    assert invite(own).audience == "anyone"


def test_audience_depends_on_the_addresses_in_the_invite():
    member = f"/ip4/47.0.0.1/tcp/1/p2p/{IDENTITIES[4].peer}"
    assert invite(node(), member).audience == "anyone"
    assert invite(node(), member, peers=1).audience == "local-network"
    assert invite(node(), f"/ip4/nonsense/tcp/1/p2p/{IDENTITIES[4].peer}").addresses == [LAN]


def test_guessed_address_of_a_member_behind_the_same_router_does_not_widen_the_audience():
    own = node()
    own.set_router_host(OUTSIDE)
    assert invite(own, f"/ip4/{OUTSIDE}/tcp/4101/p2p/{IDENTITIES[4].peer}").audience == "local-network"


def test_an_invite_may_name_a_relay_with_an_rsa_key():
    own = node()
    assert can_be_dialled(RSA_CIRCUIT, chars_max=256)
    own.set_circuits("public relays", [RSA_CIRCUIT])
    assert invite(own).addresses == [RSA_CIRCUIT, LAN]


def test_second_nat_is_detected_when_peers_see_another_address():
    own = node()
    own.set_mapped([PUBLIC])
    own.set_router_host(OUTSIDE)
    own.observe("one peer", "47.0.0.1")
    assert invite(own).audience == "anyone", "one peer may lie"
    own.observe("another peer", "47.0.0.1")
    assert (invite(own).audience, invite(own).network.second_nat) == ("local-network", True)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        (OUTSIDE, PUBLIC),
        (f" {OUTSIDE}:5000\n", f"/ip4/{OUTSIDE}/tcp/5000"),
        ("home.example.org", "/dns/home.example.org/tcp/4100"),
        ("2a00:1450::5", IPV6),
        ("[2a00:1450::5]:7", "/ip6/2a00:1450::5/tcp/7"),
        (PUBLIC, PUBLIC),
    ],
)
def test_user_supplied_address_is_announced(text, address):
    own = node()
    assert invite(own, address=text).addresses == [address, LAN]
    assert own.transport.local.addresses == (address, LAN), "heartbeats and later invites have it too"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "45.3.0",
        "45.3.0.256",
        "0.0.0.0",
        "a b",
        "host:0",
        "host:70000",
        "http://host",
        "/ip4/x",
        CIRCUITS[0],
    ],
)
def test_a_bad_address_is_refused_and_changes_nothing(text):
    own = node()
    with pytest.raises(AddressError):
        invite(own, address=text)
    assert own.transport.local.addresses == (LAN,)


@given(st.text("/:.[]%ip46tc a1\n", max_size=30) | st.text(max_size=30))
def test_any_text_is_a_dialable_address_or_refused(text):
    with contextlib.suppress(AddressError):
        assert can_be_dialled(parse_public_address(text, node()), chars_max=256)


def test_a_public_ipv6_address_that_the_node_does_not_listen_on_is_suggested(monkeypatch):
    for ips, suggested in [(["2a00:1450::5"], True), (["fd00::5"], False)]:
        monkeypatch.setattr("gossamer.p2p.libp2p.tcp.listening.interface_ips", lambda _, ips=ips: ips)
        assert ("--listen /ip6/::/tcp/4100" in invite(node()).text) == suggested


@contextlib.asynccontextmanager
async def behind(router):
    own, mapping = node(), PortMapping([router], 4100, router.disk)
    mapping.report_to(own)
    assert invite(own).pending == ["the router"]
    async with open_service_nursery() as nursery:
        nursery.start_soon(mapping.keep_mapped)
        await trio.sleep(1)
        assert not own.pending
        yield own


@pytest.mark.parametrize("external", ["100.64.0.2", "192.168.0.2", "0.0.0.0", ""])
async def test_a_router_without_a_public_address(autojump_clock, external):
    router = FakeRouter()
    router.external = external
    async with behind(router) as own:
        result = invite(own)
    assert (result.addresses, result.audience, result.network.second_nat) == ([LAN], "local-network", True)
    assert "second NAT" in result.text
    assert "--relays" in result.text
    assert "forward TCP port" not in result.text


async def test_a_router_that_refuses_to_map_still_gives_its_address(autojump_clock):
    router = FakeRouter()
    router.taken = set(range(4100, 4200))
    async with behind(router) as own:
        assert invite(own).addresses == [LAN, PUBLIC]
        router.online = False
        await trio.sleep(2 * RETRY_S)
        result = invite(own)
    assert (result.addresses, result.network.second_nat) == ([LAN], False)
    assert "gossamer invite --address" in result.text
