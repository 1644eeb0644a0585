"""Whose an address may be, as far as it tells: what one operator gets many of counts as one.

Owns what a range is for an address that can be dialled (for an IP address it is ``p2p.eviction``'s), and the choice of
few out of many that are in different ones. Also says from where an address can be dialled. Pure functions.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Iterable, Sequence
from typing import Literal, get_args

from gossamer.p2p.eviction import LOCAL, RANGES_REMEMBERED, range_of_host
from gossamer.p2p.libp2p.relay.client import split_circuit
from gossamer.p2p.transport import PeerId

NAMES = "names"

Scope = Literal["anyone", "ipv6", "overlay", "local-network", "this-machine"]
"""Who can dial an address. ``ipv6``: anyone with IPv6. ``overlay``: members of an overlay network."""
SCOPES: tuple[Scope, ...] = get_args(Scope)
"""The widest first."""
OVERLAY_NETWORKS = ipaddress.ip_network("100.64.0.0/10"), ipaddress.ip_network("fd7a:115c:a1e0::/48")
"""The ranges from which Tailscale assigns addresses to interfaces."""
LOCAL_DOMAINS = (".local", ".lan", ".internal", ".home.arpa")


@functools.lru_cache(maxsize=RANGES_REMEMBERED)
def range_of(address: str) -> str:
    """The range of a multiaddr that can be dialled: that of its IP address.

    All names together are one range, since who owns a name decides where it leads.
    """
    _, family, host, *_ = address.split("/")
    return NAMES if family.startswith("dns") else range_of_host(host)


@functools.lru_cache(maxsize=RANGES_REMEMBERED)
def is_routed(host: str) -> bool:
    """Whether ``host`` is an IP address of one machine on the internet, not of a local network or this machine.

    Nor one with a zone, as in ``fe80::1%eth0``: that means something to one machine alone.
    """
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    return ip.is_global and not ip.is_multicast and "%" not in host


def best_for_strangers(addresses: Sequence[str]) -> str:
    """Which of a peer's addresses, at least one, somebody elsewhere is most likely to reach it at.

    Routed ones and names first, then the way through a relay, and last those of a local network.
    """

    def likelihood(address: str) -> int:
        if range_of(address) == LOCAL:
            return 0
        return 1 if split_circuit(address) is not None else 2

    return max(addresses, key=likelihood)


def most_diverse(candidates: Iterable[tuple[PeerId, str]], count: int) -> dict[PeerId, str]:
    """Up to ``count`` peers with their addresses: first those in ranges of their own, then others, in order."""
    first: dict[PeerId, str] = {}
    others: dict[PeerId, str] = {}
    ranges: set[str] = set()
    for peer, address in candidates:
        if peer in first or peer in others:
            continue
        (others if range_of(address) in ranges else first)[peer] = address
        ranges.add(range_of(address))
    return dict(list((first | others).items())[:count])


def scope_of(address: str) -> Scope:
    """Who can dial the multiaddr ``address``. For a circuit, that is whoever can dial its relay."""
    _, family, host, *_ = address.split("/")
    if family.startswith("dns"):
        return _scope_of_name(host.lower())
    ip = ipaddress.ip_address(host)
    if ip.is_loopback or ip.is_link_local:
        return "this-machine"
    if any(ip in network for network in OVERLAY_NETWORKS):
        return "overlay"
    if not ip.is_global:
        return "local-network"
    return "anyone" if ip.version == 4 else "ipv6"


def _scope_of_name(name: str) -> Scope:
    if name == "localhost":
        return "this-machine"
    if name.endswith(".ts.net"):
        return "overlay"
    return "local-network" if "." not in name or name.endswith(LOCAL_DOMAINS) else "anyone"


def widest_scope(addresses: Iterable[str]) -> Scope:
    """Who can dial at least one of ``addresses``."""
    return min(map(scope_of, addresses), key=SCOPES.index, default="this-machine")
