"""Explain who can use an invite, and how to make the node reachable for more peers."""

from collections.abc import Sequence

from gossamer.common.system import shell
from gossamer.gossip.address_ranges import Scope, is_public_host, scope_of
from gossamer.gossip.discovery.own_addresses import NO_HOST
from gossamer.node.daemon.control.invites import NetworkFacts
from gossamer.p2p.libp2p.tcp import listening

DEFAULT_PORT = 4100
_AUDIENCES: dict[Scope, str] = {
    "anyone": "for      anyone on the internet",
    "ipv6": "warn     for anyone with IPv6, if your router's firewall lets the port through",
    "overlay": "for      members of your overlay network, such as Tailscale",
    "local-network": "warn     for this local network only: friends elsewhere cannot use it",
    "this-machine": "warn     it only works on this machine: the node has no address that others can dial",
}


def advice(
    audience: Scope, network: NetworkFacts, pending: Sequence[str], *, is_custom: bool = False
) -> list[str]:
    """Return labelled lines for stderr. ``pending`` lists what the node is still waiting for.

    With ``is_custom``, the user's program starts the node, so settings are arguments of ``gossamer.Swarm``.
    """
    lines = [_AUDIENCES[audience]]
    if audience == "anyone":
        return lines
    if audience == "this-machine":
        return [*lines, _loopback_advice(is_custom)]
    if audience == "local-network" and network.unverified and not network.second_nat:
        lines = ["warn     for this local network only, unless you have forwarded the port on your router"]
    lines += _labelled("why", _reasons(network, pending))
    if audience == "overlay":
        return [*lines, f"next     to invite anyone else, {_restart_with_relays(is_custom)}"]
    remedies = [f"- {remedy}" for remedy in _remedies(audience, network, is_custom)]
    lines += _labelled("next", ["to invite friends elsewhere, do one of these:", *remedies])
    if firewall := shell.open_firewall(network.port or DEFAULT_PORT):
        lines.append(f"note     the firewall must allow it too; as an administrator: {firewall}")
    return lines


def _labelled(label: str, lines: Sequence[str]) -> list[str]:
    return [f"{'' if number else label:9}{line}" for number, line in enumerate(lines)]


def _reasons(network: NetworkFacts, pending: Sequence[str]) -> list[str]:
    reasons = []
    if pending:
        reasons.append(f"the node is still waiting for {' and '.join(pending)}; try again in a moment")
    if network.second_nat:
        reasons.append(f"{_router_evidence(network.router_host)}, so forwarding a port on it is not enough")
    elif network.unreachable:
        reasons.append(f"other members could not connect to {', '.join(network.unreachable)}")
    return reasons


def _router_evidence(host: str | None) -> str:
    behind = "behind a second NAT (your provider's CGNAT, or another router)"
    if host == NO_HOST:
        return f"your router reports no public address: it is offline or {behind}"
    if host is not None and is_public_host(host):
        return f"peers do not see your router's address {host}: this machine uses a VPN or is {behind}"
    return f"your router's external address {host} is private: it is {behind}"


def _restart_program(setting: str) -> str:
    return f"restart your program with gossamer.Swarm(..., {setting})"


def _restart_with_relays(is_custom: bool) -> str:
    return _restart_program("relays=True") if is_custom else "restart the node with --relays added"


def _remedies(audience: Scope, network: NetworkFacts, is_custom: bool) -> list[str]:
    port = network.port or DEFAULT_PORT
    forward = f"forward TCP port {port} on your router to {network.local_host or 'this machine'}"
    if network.second_nat:
        remedies = []
    elif network.unverified:
        remedies = [f"{forward}; this invite then works as it is, through {network.unverified[0]}"]
    else:
        remedies = [f"{forward}, then: gossamer invite --address YOUR.PUBLIC.IP"]
    remedies.append(f"use public relays: {_restart_with_relays(is_custom)}")
    if audience != "ipv6" and _has_global_ipv6():
        ipv4, ipv6 = f"/ip4/0.0.0.0/tcp/{port}", f"/ip6/::/tcp/{port}"
        restart = f"restart the node with --listen {ipv4} --listen {ipv6}"
        if is_custom:
            restart = _restart_program(f'listen=["{ipv4}", "{ipv6}"]')
        remedies.append(f"use this machine's public IPv6 address: {restart}")
    return [
        *remedies,
        "put all machines on an overlay network such as Tailscale, then: gossamer invite",
        "start a rendezvous on a machine that everyone can reach: gossamer join 'INVITE' --bootstrap-only",
    ]


def _has_global_ipv6() -> bool:
    return any(scope_of(listening.multiaddr_of(str(ip), 1)) == "ipv6" for ip in listening.interface_ips(6))


def _loopback_advice(is_custom: bool) -> str:
    families = [
        version for version in (4, 6) if any(not ip.is_loopback for ip in listening.interface_ips(version))
    ]
    if not families:
        return "next     connect this machine to a network, then start the node again"
    everywhere = f"/ip4/0.0.0.0/tcp/{DEFAULT_PORT}" if 4 in families else f"/ip6/::/tcp/{DEFAULT_PORT}"
    if is_custom:
        return "next     " + _restart_program(f'listen="{everywhere}"')
    return f"next     stop the node, and restart it on all interfaces: gossamer run --listen {everywhere}"
