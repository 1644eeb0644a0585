"""Listening sockets and their multiaddrs."""

import contextlib
import errno
import ipaddress
import socket as stdlib_socket
from collections.abc import Sequence

import ifaddr
import trio
from multiaddr import Multiaddr

from gossamer.common.errors import AddressError, PortInUse
from gossamer.common.system import shell
from gossamer.common.system.sockets import LISTENER_OPTION

LISTEN_BACKLOG = 128
PORT_MAX = 65535


async def listen_on(address: str, preferred_ports: Sequence[int] = ()) -> trio.SocketListener:
    """Listen on a multiaddr. Port 0 takes the first free preferred port. Raises AddressError or PortInUse."""
    host, port = host_and_port(address)
    for preferred_port in () if port else preferred_ports:
        with contextlib.suppress(OSError):
            return trio.SocketListener(await _bound_socket(host, preferred_port))
    try:
        return trio.SocketListener(await _bound_socket(host, port))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(
                f"port {port} on {host} is taken",
                why="another program, or another node, is listening there",
                fix=[
                    f"see what it is: {shell.port_owner(port)}",
                    f"or take another port: --listen {_with_adjacent_port(address, port)}",
                ],
            ) from error
        raise AddressError(
            f"cannot listen on {address}: {error.strerror}",
            why="no peer could connect to this node",
            fix="listen on an address of this machine, for example /ip4/0.0.0.0/tcp/4100",
        ) from error


def _with_adjacent_port(address: str, port: int) -> str:
    return f"{address.partition('/tcp/')[0]}/tcp/{port + 1 if port < PORT_MAX else port - 1}"


async def _bound_socket(host: str, port: int) -> trio.socket.SocketType:
    family = stdlib_socket.AF_INET6 if ":" in host else stdlib_socket.AF_INET
    socket = trio.socket.socket(family, stdlib_socket.SOCK_STREAM)
    try:
        # Never SO_REUSEPORT: a second node on the port must fail, not take half of the connections.
        socket.setsockopt(stdlib_socket.SOL_SOCKET, LISTENER_OPTION, 1)
        if family == stdlib_socket.AF_INET6:
            socket.setsockopt(stdlib_socket.IPPROTO_IPV6, stdlib_socket.IPV6_V6ONLY, 1)
        await socket.bind((host, port))
        socket.listen(LISTEN_BACKLOG)
    except BaseException:
        socket.close()
        raise
    return socket


def host_and_port(address: str) -> tuple[str, int]:
    """Return the host and TCP port of a multiaddr. Raises AddressError unless it is an IP or DNS address with TCP."""
    with contextlib.suppress(Exception):  # multiaddr raises many different types
        parsed = Multiaddr(address)
        (kind, host), (tcp, port), *rest = [(protocol.name, value) for protocol, value in parsed.items()]
        known = kind in {"ip4", "ip6", "dns", "dns4", "dns6"} and tcp == "tcp"
        if known and all(name == "p2p" for name, _ in rest):
            return str(host), int(str(port))
    raise AddressError(
        f"{address!r} is not an address",
        why="an address names a host and one of its TCP ports, below 65536",
        fix="write for example /ip4/0.0.0.0/tcp/4100",
    )


def dialable_addresses(listeners: Sequence[trio.SocketListener]) -> tuple[str, ...]:
    """Return the addresses of ``listeners``, with wildcards expanded to the interfaces of their IP version."""
    addresses: list[str] = []
    for listener in listeners:
        host, port = listener.socket.getsockname()[:2]
        ip = ipaddress.ip_address(host)
        reachable = interface_ips(ip.version) if ip.is_unspecified else [ip]
        addresses += [multiaddr_of(str(host_ip), port) for host_ip in reachable]
    return tuple(dict.fromkeys(addresses))


def multiaddr_of(ip: str, port: int) -> str:
    return f"/ip{6 if ':' in ip else 4}/{ip}/tcp/{port}"


def interface_ips(version: int) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return this machine's IP addresses. Loopback is included only if there is no other."""
    ips = []
    for adapter in ifaddr.get_adapters():
        for entry in adapter.ips:
            ip = ipaddress.ip_address(entry.ip if isinstance(entry.ip, str) else entry.ip[0])
            if ip.version == version and not ip.is_link_local:
                ips.append(ip)
    external = [ip for ip in ips if not ip.is_loopback]
    return external or ips
