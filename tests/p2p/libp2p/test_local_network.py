"""A Mac's refusal to reach the local network is explained."""

import errno

import pytest

from gossamer.p2p.libp2p.tcp import happy_eyeballs


@pytest.mark.parametrize(
    ("is_mac", "host", "number", "is_explained"),
    [
        (True, "/ip4/192.168.1.5", errno.EHOSTUNREACH, True),
        (True, "/ip4/192.168.1.5", errno.ECONNREFUSED, False),
        (True, "/dns4/example.org", errno.EHOSTUNREACH, False),
        (False, "/ip4/192.168.1.5", errno.EHOSTUNREACH, False),
    ],
)
def test_only_a_missing_local_route_on_a_mac_names_the_setting(
    monkeypatch, is_mac, host, number, is_explained
):
    monkeypatch.setattr(happy_eyeballs, "HAS_LOCAL_NETWORK_PRIVACY", is_mac)
    error = happy_eyeballs.unreachable("peer", [(f"{host}/tcp/4100", OSError(number, ""))])
    assert ("Local Network" in error.what) == is_explained
