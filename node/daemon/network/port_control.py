"""Port mapping clients for PCP and NAT-PMP. Each request is one UDP datagram to the default gateway.

The gateway comes from this machine's routing table, and the socket is connected to it, so datagrams from
other hosts are ignored. Replies are size-limited and validated (``port_control_messages``). Like UPnP
replies, their claims are not trusted (``port_mapping``).
"""

from __future__ import annotations

import ipaddress
import re
import secrets
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import trio
from blake3 import blake3

from gossamer.node.daemon.network.port_control_messages import (
    DATAGRAM_BYTES_MAX,
    SUCCESS,
    UNSUPPORTED_VERSION,
    RouterReply,
    pcp_answer,
    pcp_hello,
    pcp_map,
    pmp_address,
    pmp_answer,
    pmp_map,
)
from gossamer.node.daemon.network.port_mapping import Grant, RouterError, is_local

PORT = 5351
"""The gateway's port for both protocols."""
TIMEOUTS_S = (0.25, 0.5, 1.0, 2.0)
"""The timeout after each transmission of a request. Any datagram may be lost."""
ROUTES = Path("/proc/net/route")
"""Linux's routing table."""
ROUTE_COMMAND = ("/sbin/route", "-n", "get", "default")
"""Prints the default route on macOS, which has no such file."""
ROUTE_COMMAND_S_MAX = 5.0
NONCE_BYTES = 12
_GATEWAY_FLAG = 2

Read = Callable[[bytes, bytes], RouterReply | None]


class GatewayRouter:
    """The base of both protocols. Each ``discover`` looks up the gateway again."""

    name = ""

    def __init__(self, host: str, routes: Path = ROUTES) -> None:
        """``host`` is the listen address. If it is unspecified, the routing table determines the source address."""
        self.host = host
        self._listening = host
        self._routes = routes
        self._gateway = ""
        self._port = 0

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        """Return None: these protocols cannot query mappings, and they have no permanent ones."""
        return None

    async def _find(self) -> None:
        on_macos = sys.platform == "darwin" and not self._routes.exists()
        self._gateway = await macos_gateway() if on_macos else default_gateway(self._routes)
        self.host = await self._own_address()

    async def _own_address(self) -> str:
        with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
            return await self._connect(socket)

    async def _connect(self, socket: trio.socket.SocketType) -> str:
        """Connect ``socket`` to the gateway and return its source address."""
        try:
            await socket.bind((self._listening, 0))
            await socket.connect((self._gateway, PORT))
        except OSError as error:
            raise RouterError(f"cannot contact the router by {self.name}: {error.strerror}") from error
        return str(socket.getsockname()[0])

    async def _ask(self, request: bytes, read: Read) -> RouterReply:
        """Send ``request`` and return the reply, whatever its result code. Raises RouterError on timeout."""
        with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
            await self._connect(socket)
            for timeout_s in TIMEOUTS_S:
                with trio.move_on_after(timeout_s):
                    try:
                        await socket.send(request)
                        while True:
                            if answer := read(request, await socket.recv(DATAGRAM_BYTES_MAX)):
                                return answer
                    except OSError:  # The port is closed, so retrying is pointless.
                        break
        raise RouterError(f"no router answers by {self.name}")

    async def _ask_successfully(self, request: bytes, read: Read) -> RouterReply:
        """Like ``_ask``, but raise RouterError unless the result is SUCCESS."""
        answer = await self._ask(request, read)
        if answer.result != SUCCESS:
            raise RouterError(f"the router rejected the {self.name} request: result {answer.result}")
        return answer


class PcpRouter(GatewayRouter):
    name = "PCP"

    def __init__(self, host: str, routes: Path = ROUTES, *, secret: bytes | None = None) -> None:
        """The mapping nonce is derived from ``secret``. Pass the same secret after a restart.

        A router refuses to renew or delete a mapping under another nonce until its lease ends (RFC 6887, 11.3).
        """
        super().__init__(host, routes)
        self._secret = secret or secrets.token_bytes(32)
        self._external = ""

    async def discover(self) -> None:
        """Find the gateway and check that it supports PCP."""
        self._external = ""
        await self._find()
        if (await self._ask(pcp_hello(self.host), pcp_answer)).result == UNSUPPORTED_VERSION:
            raise RouterError("the router does not support PCP")

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        self._port = port
        answer = await self._map(external_port, lease_s)
        self._external = answer.external_address
        return Grant(answer.external_port, answer.lease_s)

    async def delete(self, external_port: int) -> None:
        """Send MAP with a lifetime of zero. The suggested external port must be zero too (RFC 6887, 15.1)."""
        await self._map(0, 0)

    async def external_address(self) -> str:
        """Return the address from the last MAP reply."""
        if not self._external:
            raise RouterError("by PCP a router reports its address only with a mapping")
        return self._external

    async def _map(self, external_port: int, lease_s: int) -> RouterReply:
        nonce = blake3(self._secret + self._gateway.encode()).digest(NONCE_BYTES)
        return await self._ask_successfully(
            pcp_map(self.host, nonce, self._port, external_port, lease_s), pcp_answer
        )


class NatPmpRouter(GatewayRouter):
    name = "NAT-PMP"

    async def discover(self) -> None:
        """Find the gateway and check that it supports NAT-PMP."""
        await self._find()
        await self.external_address()

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        self._port = port
        answer = await self._ask_successfully(pmp_map(port, external_port, lease_s), pmp_answer)
        return Grant(answer.external_port, answer.lease_s)

    async def delete(self, external_port: int) -> None:
        """Request a lifetime of zero. The mapping is identified by its internal port alone."""
        await self._ask_successfully(pmp_map(self._port, 0, 0), pmp_answer)

    async def external_address(self) -> str:
        return (await self._ask_successfully(pmp_address(), pmp_answer)).external_address


def default_gateway(routes: Path) -> str:
    """Return the default gateway. Raises RouterError if there is none on the local network."""
    try:
        rows = [line.split() for line in routes.read_text().splitlines()[1:]]
    except OSError as error:
        raise RouterError("cannot determine the default gateway") from error
    gateways = [
        (int(metric), str(ipaddress.IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder))))
        for _, destination, gateway, flags, _, _, metric, mask, *_ in rows
        if destination == mask == "00000000" and int(flags, 16) & _GATEWAY_FLAG
    ]
    if not gateways:
        raise RouterError("this machine has no router")
    return _local_gateway(min(gateways)[1])


async def macos_gateway() -> str:
    """Like ``default_gateway``, from the output of ROUTE_COMMAND."""
    try:
        with trio.fail_after(ROUTE_COMMAND_S_MAX):
            done = await trio.run_process(
                ROUTE_COMMAND, capture_stdout=True, stderr=subprocess.DEVNULL, check=False
            )
    except (OSError, trio.TooSlowError) as error:
        raise RouterError("cannot determine the default gateway") from error
    match = re.search(rb"^\s*gateway: ([0-9.]+)\s*$", done.stdout, re.MULTILINE)
    if match is None:
        raise RouterError("this machine has no router")
    return _local_gateway(match[1].decode())


def _local_gateway(gateway: str) -> str:
    if not is_local(gateway):  # Mapping requests identify this machine, so they must stay on the LAN.
        raise RouterError(f"the router is not on the local network: {gateway}")
    return gateway
