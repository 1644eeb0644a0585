"""Routers that are asked for a port by PCP or by NAT-PMP: a datagram to the gateway, and one back.

Owns who is asked, how often and for how long. The gateway is the one that this machine's own routes name, and a socket
that is connected to it hears nobody else. Its answers are bounded and checked (``port_control_messages``); what they
claim is believed no more than what a router says by UPnP (``port_mapping``).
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
    Answer,
    pcp_answer,
    pcp_hello,
    pcp_map,
    pmp_address,
    pmp_answer,
    pmp_map,
)
from gossamer.node.daemon.network.port_mapping import Grant, RouterError, is_local

PORT = 5351
"""Where gateways answer both protocols."""
PATIENCE_S = (0.25, 0.5, 1.0, 2.0)
"""After each of the datagrams with one question: any may be lost."""
ROUTES = Path("/proc/net/route")
"""Linux's routing table."""
ROUTE_COMMAND = ("/sbin/route", "-n", "get", "default")
"""Prints the default route on macOS, which has no such file."""
ROUTE_COMMAND_S_MAX = 5.0
NONCE_BYTES = 12
_GATEWAY_FLAG = 2

Read = Callable[[bytes, bytes], Answer | None]


class GatewayRouter:
    """What both protocols share: the gateway, found anew by each ``discover``."""

    name = ""
    """Of the protocol."""

    def __init__(self, host: str, routes: Path = ROUTES) -> None:
        """``host``: the address that is listened on; unspecified, the machine's routes say which one asks."""
        self.host = host
        self._listening = host
        self._routes = routes
        self._gateway = ""
        self._port = 0

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        """Nobody can be asked that, and nothing is kept without an end."""
        return None

    async def _find(self) -> None:
        on_macos = sys.platform == "darwin" and not self._routes.exists()
        self._gateway = await macos_gateway() if on_macos else default_gateway(self._routes)
        self.host = await self._own_address()

    async def _own_address(self) -> str:
        with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
            return await self._connected(socket)

    async def _connected(self, socket: trio.socket.SocketType) -> str:
        """Returns the address that ``socket`` sends from."""
        try:
            await socket.bind((self._listening, 0))
            await socket.connect((self._gateway, PORT))
        except OSError as error:
            raise RouterError(f"the router cannot be asked by {self.name}: {error.strerror}") from error
        return str(socket.getsockname()[0])

    async def _ask(self, request: bytes, read: Read) -> Answer:
        """The answer, whatever it says. Raises RouterError where none comes in time."""
        with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
            await self._connected(socket)
            for patience_s in PATIENCE_S:
                with trio.move_on_after(patience_s):
                    try:
                        await socket.send(request)
                        while True:
                            if answer := read(request, await socket.recv(DATAGRAM_BYTES_MAX)):
                                return answer
                    except OSError:  # Nothing listens there, which is said at once.
                        break
        raise RouterError(f"no router answers by {self.name}")

    async def _demand(self, request: bytes, read: Read) -> Answer:
        """The answer of a router that does it."""
        answer = await self._ask(request, read)
        if answer.result != SUCCESS:
            raise RouterError(f"the router does not do it by {self.name}: result {answer.result}")
        return answer


class PcpRouter(GatewayRouter):
    """Implements Router by the Port Control Protocol."""

    name = "PCP"

    def __init__(self, host: str, routes: Path = ROUTES, *, secret: bytes | None = None) -> None:
        """``secret``: the source of the mapping nonce. Pass the same one after a restart.

        A router refuses to renew or delete a mapping under another nonce until its lease ends (RFC 6887, 11.3).
        """
        super().__init__(host, routes)
        self._secret = secret or secrets.token_bytes(32)
        self._external = ""

    async def discover(self) -> None:
        """Find the gateway, and whether it speaks PCP."""
        self._external = ""
        await self._find()
        if (await self._ask(pcp_hello(self.host), pcp_answer)).result == UNSUPPORTED_VERSION:
            raise RouterError("the router does not speak PCP")

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """MAP."""
        self._port = port
        answer = await self._map(external_port, lease_s)
        self._external = answer.external_address
        return Grant(answer.external_port, answer.lease_s)

    async def delete(self, external_port: int) -> None:
        """MAP with a lifetime of zero, in which the suggested external port must be zero too (RFC 6887, 15.1)."""
        await self._map(0, 0)

    async def external_address(self) -> str:
        """As the last answer to MAP has it."""
        if not self._external:
            raise RouterError("by PCP a router reports its address only with a mapping")
        return self._external

    async def _map(self, external_port: int, lease_s: int) -> Answer:
        nonce = blake3(self._secret + self._gateway.encode()).digest(NONCE_BYTES)
        return await self._demand(pcp_map(self.host, nonce, self._port, external_port, lease_s), pcp_answer)


class NatPmpRouter(GatewayRouter):
    """Implements Router by the NAT Port Mapping Protocol."""

    name = "NAT-PMP"

    async def discover(self) -> None:
        """Find the gateway, and whether it speaks NAT-PMP."""
        await self._find()
        await self.external_address()

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """Map TCP."""
        self._port = port
        answer = await self._demand(pmp_map(port, external_port, lease_s), pmp_answer)
        return Grant(answer.external_port, answer.lease_s)

    async def delete(self, external_port: int) -> None:
        """Map TCP without a lease, which names the port inside alone."""
        await self._demand(pmp_map(self._port, 0, 0), pmp_answer)

    async def external_address(self) -> str:
        """The first question of the protocol."""
        return (await self._demand(pmp_address(), pmp_answer)).external_address


def default_gateway(routes: Path) -> str:
    """The router that this machine sends everything to. Raises RouterError where that is none of the local network."""
    try:
        rows = [line.split() for line in routes.read_text().splitlines()[1:]]
    except OSError as error:
        raise RouterError("this system does not say which router it uses") from error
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
        raise RouterError("this system does not say which router it uses") from error
    found = re.search(rb"^\s*gateway: ([0-9.]+)\s*$", done.stdout, re.MULTILINE)
    if found is None:
        raise RouterError("this machine has no router")
    return _local_gateway(found[1].decode())


def _local_gateway(gateway: str) -> str:
    if not is_local(gateway):  # Requests for a port, which name this machine, do not leave the local network.
        raise RouterError(f"the router is not on the local network: {gateway}")
    return gateway
