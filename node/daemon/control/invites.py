"""Chooses the addresses for an invite and determines who can use them. No I/O."""

import ipaddress
import re
from collections.abc import Sequence

import msgspec

from gossamer.common.errors import AddressError
from gossamer.gossip.address_ranges import SCOPES, Scope, scope_of, widest_scope
from gossamer.gossip.discovery.address_book import can_be_dialled, check_address
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.libp2p.tcp.listening import host_and_port

MEMBERS_FIRST = 2
"""This many addresses of other members precede the inviter's secondary ones, because the inviter may leave."""
OWN_ADDRESSES_MAX = 6
"""A joining node keeps an invite's addresses forever, so leave space for those that the inviter announces later."""
ADDRESS_CHARS_MAX = 256
_HOST_AND_PORT = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>[^:/]+))(?::(?P<port>[0-9]+))?")


class NetworkFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Facts about a node's network, from which ``gossamer invite`` derives its advice."""

    local_host: str | None = None
    """The node's IPv4 address on the local network."""
    port: int | None = None
    router_host: str | None = None
    """The external address that the router reports; 0.0.0.0 if it says that it has none."""
    second_nat: bool = False
    """True if the router is itself behind a NAT, so that forwarding a port on it is not enough."""
    unverified: tuple[str, ...] = ()
    """Addresses in the invite that work only if the port was forwarded by hand."""
    unreachable: tuple[str, ...] = ()
    """Public addresses of this node that other members failed to dial."""


def choose_addresses(own: OwnAddresses, known: Sequence[str]) -> list[str]:
    """Return full addresses for an invite, most useful first. ``known`` holds the full addresses of members."""
    ranked = own.ranked()[:OWN_ADDRESSES_MAX]
    outward = [each for each in ranked if scope_of(each) == "anyone" and not own.is_doubtful(each)]
    first = outward or ranked[:1]
    rest = [each for each in ranked if each not in first]
    suffix = f"/p2p/{own.transport.local.peer}"
    usable = (each for each in known if can_be_dialled(_without_peer(each), chars_max=ADDRESS_CHARS_MAX))
    others = sorted(
        (each for each in usable if not each.endswith(suffix)),
        key=lambda each: (own.is_doubtful(_without_peer(each)), SCOPES.index(scope_of(each))),
    )
    return [
        *(each + suffix for each in first),
        *others[:MEMBERS_FIRST],
        *(each + suffix for each in rest),
        *others[MEMBERS_FIRST:],
    ]


def audience_of(own: OwnAddresses, invited: Sequence[str]) -> Scope:
    return widest_scope(each for each in map(_without_peer, invited) if not own.is_doubtful(each))


def describe_network(own: OwnAddresses, invited: Sequence[str]) -> NetworkFacts:
    local = (each for each in _direct(own) if each.startswith("/ip4/") and scope_of(each) == "local-network")
    host, port = next(map(host_and_port, local), (None, None))
    return NetworkFacts(
        local_host=host,
        port=port or _own_port(own),
        router_host=own.router_host or None,
        second_nat=own.behind_second_nat,
        unverified=tuple(
            each for each in map(_without_peer, invited) if own.is_doubtful(each) and each not in own.refuted
        ),
        unreachable=tuple(sorted(own.refuted)),
    )


def parse_public_address(text: str, own: OwnAddresses) -> str:
    """Convert a multiaddr or ``HOST[:PORT]`` (default: the listening port) to a multiaddr. Raises AddressError."""
    try:
        return check_address(_as_multiaddr(text.strip(), _own_port(own)), chars_max=ADDRESS_CHARS_MAX)
    except (ValueError, AddressError) as error:
        raise AddressError(
            f"{text!r} is not an address that others can dial",
            why="--address takes an IP address or a host name, with an optional port",
            fix=["for example: gossamer invite --address 203.0.113.7", "or --address home.example.org:4100"],
        ) from error


def _as_multiaddr(text: str, default_port: int | None) -> str:
    """Raises ValueError."""
    if text.startswith("/") and split_circuit(text) is None:
        return text
    parts = _HOST_AND_PORT.fullmatch(text)
    host, port = (parts["ipv6"] or parts["host"], parts["port"]) if parts else (text, None)
    is_name = ":" not in host and not re.fullmatch(r"[0-9.]*", host)
    family = "dns" if is_name else f"ip{ipaddress.ip_address(host).version}"
    return f"/{family}/{host}/tcp/{port or default_port}"


def _direct(own: OwnAddresses) -> list[str]:
    return [each for each in own.transport.local.addresses if split_circuit(each) is None]


def _own_port(own: OwnAddresses) -> int | None:
    return next((host_and_port(each)[1] for each in (*own.listening, *_direct(own))), None)


def _without_peer(address: str) -> str:
    return address.rpartition("/p2p/")[0]
