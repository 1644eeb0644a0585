"""Encoding and validating announcements on the local network."""

import errno
import ipaddress

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.gossip.discovery.address_book import check_address
from gossamer.node.daemon.network import lan
from gossamer.node.daemon.network.lan import (
    ENCODED_PEER_BYTES_MAX,
    LanNames,
    announced,
    candidate,
    own_interfaces,
)
from gossamer.p2p.identity.keys import Identity, public_key_of
from gossamer.p2p.identity.swarm_key import SwarmKey

PEER = Identity.generate().peer
HERE = [ipaddress.ip_interface("192.168.1.7/24"), ipaddress.ip_interface("2001:db8:7::7/64")]
NEIGHBOUR = ipaddress.ip_address("192.168.1.9")
FAR = ipaddress.ip_address("192.168.2.9")
IPS = st.one_of(st.ip_addresses(), st.ip_addresses(network="192.168.1.0/24"))


RUN = bytes(32)
KEY = SwarmKey(b"k" * 32)
OPEN, PRIVATE = LanNames(RUN, None), LanNames(RUN, KEY)


@pytest.mark.parametrize("names", [OPEN, PRIVATE], ids=["open", "private"])
def test_service_name_hides_the_run_and_fits_a_dns_label(names: LanNames) -> None:
    name = names.service(PEER)
    assert name.startswith(names.tag)
    assert not name.startswith(LanNames(bytes([1]) * 32, None).tag)
    assert RUN.hex()[:8] not in name
    assert PEER not in name
    assert len(name.partition(".")[0]) <= 63
    assert name == name.lower()


@pytest.mark.parametrize(
    ("listening", "expected"),
    [
        (["/ip4/0.0.0.0/tcp/4100"], (4100, ["192.168.1.7"])),
        (["/ip6/::/tcp/4100"], (4100, ["2001:db8:7::7"])),
        (["/ip4/192.168.1.7/tcp/9"], (9, ["192.168.1.7"])),
        (["/ip4/127.0.0.1/tcp/4100", "/ip4/0.0.0.0/tcp/4101"], (4101, ["192.168.1.7"])),
        (["/ip4/127.0.0.1/tcp/4100"], (0, [])),
        ([], (0, [])),
    ],
)
def test_only_reachable_addresses_are_announced(
    listening: list[str], expected: tuple[int, list[str]]
) -> None:
    assert announced(listening, HERE) == expected


def test_candidate_has_only_addresses_on_our_networks() -> None:
    record = candidate(PEER, 4100, [FAR, NEIGHBOUR, ipaddress.ip_address("2001:db8:7::9")], HERE)
    assert record is not None
    assert record.peer == PEER
    assert record.addresses == ("/ip4/192.168.1.9/tcp/4100", "/ip6/2001:db8:7::9/tcp/4100")


@pytest.mark.parametrize(
    ("port", "address"),
    [(0, NEIGHBOUR), (None, NEIGHBOUR), (4100, FAR), (4100, ipaddress.ip_address("127.0.0.1"))],
)
def test_invalid_or_remote_announcement_is_ignored(
    port: int | None, address: ipaddress.IPv4Address | ipaddress.IPv6Address
) -> None:
    assert candidate(PEER, port, [address], HERE) is None


@pytest.mark.parametrize(
    "data",
    [b"", b"QmNotEd25519", PEER.encode() + b" ", b"\xff" * 52, PEER.encode() * 5000],
    ids=["nothing", "another kind of key", "a space", "no text", "far too long"],
)
def test_invalid_peer_id_is_ignored(data: bytes) -> None:
    assert OPEN.decode_peer(data) is None
    assert PRIVATE.decode_peer(data) is None


def test_private_announcement_is_readable_only_with_the_key() -> None:
    data = PRIVATE.encode_peer(PEER)
    assert len(data) <= ENCODED_PEER_BYTES_MAX
    assert LanNames(RUN, KEY).decode_peer(data) == PEER
    assert PEER.encode() not in data
    assert public_key_of(PEER) not in data
    assert data != PRIVATE.encode_peer(PEER)
    assert LanNames(RUN, SwarmKey(b"o" * 32)).decode_peer(data) is None
    assert OPEN.decode_peer(data) is None
    assert LanNames(bytes([1]) * 32, KEY).decode_peer(data) is None, "an announcement is bound to its run"
    assert PRIVATE.decode_peer(data[:-1] + bytes([data[-1] ^ 1])) is None
    assert PRIVATE.decode_peer(PEER.encode()) is None, "unencrypted ids are rejected"
    # The run id alone, without the key, does not reveal that a member is here.
    assert PRIVATE.tag != OPEN.tag
    assert PRIVATE.service(PEER).partition("-")[2] != OPEN.service(PEER).partition("-")[2]


@given(
    names=st.sampled_from([OPEN, PRIVATE]),
    data=st.one_of(
        st.binary(max_size=2 * ENCODED_PEER_BYTES_MAX),
        st.just(PEER.encode()),
        st.just(PRIVATE.encode_peer(PEER)),
    ),
    port=st.one_of(st.none(), st.integers()),
    addresses=st.lists(IPS, max_size=20),
)
def test_candidates_are_always_dialable_and_local(
    names: LanNames,
    data: bytes,
    port: int | None,
    addresses: list[ipaddress.IPv4Address | ipaddress.IPv6Address],
) -> None:
    peer = names.decode_peer(data)
    record = None if peer is None else candidate(peer, port, addresses, HERE)
    if record is None:
        return
    public_key_of(record.peer)
    assert 1 <= len(record.addresses) <= 8
    for address in record.addresses:
        check_address(address, chars_max=256)
        assert any(ipaddress.ip_address(address.split("/")[2]) in each.network for each in HERE)


def test_this_machines_interfaces_have_neither_loopback_nor_duplicates() -> None:
    interfaces = own_interfaces()
    assert len(interfaces) == len(set(interfaces))
    assert not any(each.is_loopback or each.is_link_local for each in interfaces)


async def test_discovery_survives_a_failure_to_list_interfaces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls = 0

    def list_interfaces() -> list[lan.Interface]:
        nonlocal calls
        calls += 1
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(lan, "own_interfaces", list_interfaces)
    monkeypatch.setattr(lan, "INTERFACES_POLL_S", 0.01)
    search = lan.LanSearch(run=RUN, peer=PEER, listening=[])
    with trio.move_on_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(search.run)
            while calls < 2:
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert calls >= 2
