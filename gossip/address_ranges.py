"""Classify multiaddrs by address range and by the scope from which they can be dialled.

An operator can cheaply obtain many addresses in one range, so the Sybil and eclipse defences count ranges
instead of addresses. ``p2p.eviction`` defines the range of an IP address.
"""

import functools
import ipaddress
from collections.abc import Iterable, Sequence
from typing import Literal, get_args

from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.eviction import LOCAL, RANGE_CACHE_SIZE, range_of_host
from gossamer.p2p.transport import PeerId

DNS_RANGE = "names"

Scope = Literal["anyone", "ipv6", "overlay", "local-network", "this-machine"]
"""The hosts that can dial an address. ``ipv6``: any host with IPv6. ``overlay``: members of an overlay network."""
SCOPES: tuple[Scope, ...] = get_args(Scope)
"""Ordered from widest to narrowest."""
OVERLAY_NETWORKS = ipaddress.ip_network("100.64.0.0/10"), ipaddress.ip_network("fd7a:115c:a1e0::/48")
"""The ranges from which Tailscale assigns addresses to interfaces."""
LOCAL_DOMAINS = (".local", ".lan", ".internal", ".home.arpa")


@functools.lru_cache(maxsize=RANGE_CACHE_SIZE)
def range_of(address: str) -> str:
    """Return a multiaddr's address range. All DNS names are one range, as an owner can point a name anywhere."""
    _, family, host, *_ = address.split("/")
    return DNS_RANGE if family.startswith("dns") else range_of_host(host)


def ranges_of(addresses: Iterable[str]) -> set[str]:
    return {range_of(address) for address in addresses}


@functools.lru_cache(maxsize=RANGE_CACHE_SIZE)
def is_public_host(host: str) -> bool:
    """Return whether ``host`` is a global unicast IP address without a zone (``%eth0``), which is machine-local."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    return ip.is_global and not ip.is_multicast and "%" not in host


def best_public_address(addresses: Sequence[str]) -> str:
    """Return the most reachable of one or more addresses: a public one, else a circuit, else a local one."""

    def likelihood(address: str) -> int:
        if range_of(address) == LOCAL:
            return 0
        return 1 if split_circuit(address) is not None else 2

    return max(addresses, key=likelihood)


def most_diverse(candidates: Iterable[tuple[PeerId, str]], count: int) -> dict[PeerId, str]:
    """Select up to ``count`` peers in the given order, preferring peers in distinct address ranges."""
    distinct: dict[PeerId, str] = {}
    others: dict[PeerId, str] = {}
    ranges: set[str] = set()
    for peer, address in candidates:
        if peer in distinct or peer in others:
            continue
        (others if range_of(address) in ranges else distinct)[peer] = address
        ranges.add(range_of(address))
    return dict(list((distinct | others).items())[:count])


def scope_of(address: str) -> Scope:
    """Return the scope from which ``address`` can be dialled. A circuit has the scope of its relay."""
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
    return min(map(scope_of, addresses), key=SCOPES.index, default="this-machine")
