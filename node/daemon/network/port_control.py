"""Port mapping clients for PCP (RFC 6887) and NAT-PMP (RFC 6886). Each request is one UDP datagram.

The socket is connected to the default gateway from this machine's routing table, so datagrams from other
hosts are ignored. Replies are size-limited and validated. As with UPnP, their claims are not trusted.
"""

import ipaddress
import re
import secrets
import struct
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio
from blake3 import blake3

from gossamer.common.system import sockets
from gossamer.node.daemon.network.port_mapping import Grant, RouterError, is_local

PORT = 5351
TIMEOUTS_S = (0.25, 0.5, 1.0, 2.0)
"""The timeout after each transmission of a request. Any datagram may be lost."""
ROUTES = Path("/proc/net/route")
ROUTE_COMMAND = ("/sbin/route", "-n", "get", "default")
"""The source of the default route on macOS, which lacks ROUTES."""
ROUTE_COMMAND_S_MAX = 5.0
NONCE_BYTES = 12
_GATEWAY_FLAG = 2

DATAGRAM_BYTES_MAX = 1100
SUCCESS = 0
UNSUPPORTED_VERSION = 1

_REPLY_BIT = 0x80

_PCP_VERSION = 2
_PCP_ANNOUNCE, _PCP_MAP = 0, 1
_PCP_REQUEST = struct.Struct(">BBHI16s")  # version, operation, reserved, lifetime, client
_PCP_ANSWER = struct.Struct(">BBBBII12x")  # version, operation, reserved, result, lifetime, epoch
_PCP_MAPPING = struct.Struct(">12sB3xHH16s")  # nonce, protocol, internal port, external port and address
_TCP = 6
_ANY_ADDRESS = ipaddress.IPv6Address("::ffff:0.0.0.0").packed

_PMP_VERSION = 0
_PMP_ADDRESS, _PMP_MAP_TCP = 0, 2
_PMP_MAP = struct.Struct(">BBHHHI")  # version, operation, reserved, internal port, external port, lifetime
_PMP_ANSWER = struct.Struct(">BBHI")  # version, operation, result, epoch
_PMP_MAPPING = struct.Struct(">HHI")  # internal port, external port, lifetime


@dataclass(frozen=True, slots=True)
class RouterReply:
    result: int
    external_port: int = 0
    lease_s: int = 0
    external_address: str = ""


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
        self._gateway = await self._find_gateway()
        with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as socket:
            self.host = await self._connect(socket)

    async def _find_gateway(self) -> str:
        if sys.platform == "win32":
            return _local_gateway(sockets.windows_gateway())
        on_macos = sys.platform == "darwin" and not self._routes.exists()
        return await macos_gateway() if on_macos else default_gateway(self._routes)

    async def _connect(self, socket: trio.socket.SocketType) -> str:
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
        rows = [line.split() for line in routes.read_text("utf-8", "replace").splitlines()[1:]]
    except OSError as error:
        raise RouterError("cannot determine the default gateway") from error
    gateways = [
        (int(metric), str(ipaddress.IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder))))
        for _, destination, gateway, flags, _, _, metric, mask, *_ in rows
        if destination == mask == "00000000" and int(flags, 16) & _GATEWAY_FLAG
    ]
    return _local_gateway(min(gateways)[1] if gateways else None)


async def macos_gateway() -> str:
    try:
        with trio.fail_after(ROUTE_COMMAND_S_MAX):
            done = await trio.run_process(
                ROUTE_COMMAND, capture_stdout=True, stderr=subprocess.DEVNULL, check=False
            )
    except (OSError, trio.TooSlowError) as error:
        raise RouterError("cannot determine the default gateway") from error
    match = re.search(rb"^\s*gateway: ([0-9.]+)\s*$", done.stdout, re.MULTILINE)
    return _local_gateway(match[1].decode() if match else None)


def _local_gateway(gateway: str | None) -> str:
    if gateway is None:
        raise RouterError("this machine has no router")
    if not is_local(gateway):  # Mapping requests identify this machine, so they must stay on the LAN.
        raise RouterError(f"the router is not on the local network: {gateway}")
    return gateway


def pcp_hello(client: str) -> bytes:
    """Encode an ANNOUNCE request, which tests for PCP support. ``client`` is the sender's IPv4 address."""
    return _PCP_REQUEST.pack(_PCP_VERSION, _PCP_ANNOUNCE, 0, 0, _mapped(client))


def pcp_map(client: str, nonce: bytes, port: int, external_port: int, lease_s: int) -> bytes:
    """Request that ``external_port``, or any other, be forwarded to TCP ``port``. A lease of 0 deletes the mapping."""
    header = _PCP_REQUEST.pack(_PCP_VERSION, _PCP_MAP, 0, lease_s, _mapped(client))
    return header + _PCP_MAPPING.pack(nonce, _TCP, port, external_port, _ANY_ADDRESS)


def pcp_answer(request: bytes, data: bytes) -> RouterReply | None:
    """Decode ``data``, or return None if it is not a reply to ``request``."""
    if len(data) >= _PMP_ANSWER.size and data[0] == _PMP_VERSION:
        return RouterReply(UNSUPPORTED_VERSION)  # The router supports only NAT-PMP.
    if len(data) < _PCP_ANSWER.size:
        return None
    version, operation, _, result, lease_s, _ = _PCP_ANSWER.unpack_from(data)
    if (version, operation) != (_PCP_VERSION, request[1] | _REPLY_BIT):
        return None
    if result != SUCCESS or request[1] != _PCP_MAP:
        return RouterReply(result)
    if len(data) < _PCP_ANSWER.size + _PCP_MAPPING.size:
        return None
    *mapping, external_port, address = _PCP_MAPPING.unpack_from(data, _PCP_ANSWER.size)
    if mapping != list(_PCP_MAPPING.unpack_from(request, _PCP_REQUEST.size)[:3]):
        return None
    ip = ipaddress.IPv6Address(address)
    return RouterReply(result, external_port, lease_s, str(ip.ipv4_mapped or ip))


def _mapped(client: str) -> bytes:
    return ipaddress.IPv6Address(f"::ffff:{client}").packed


def pmp_address() -> bytes:
    return bytes([_PMP_VERSION, _PMP_ADDRESS])


def pmp_map(port: int, external_port: int, lease_s: int) -> bytes:
    """Request that ``external_port``, or any other, be forwarded to TCP ``port``. A lease of 0 deletes the mapping."""
    return _PMP_MAP.pack(_PMP_VERSION, _PMP_MAP_TCP, 0, port, external_port, lease_s)


def pmp_answer(request: bytes, data: bytes) -> RouterReply | None:
    """Decode ``data``, or return None if it is not a reply to ``request``."""
    if len(data) < _PMP_ANSWER.size:
        return None
    version, operation, result, _ = _PMP_ANSWER.unpack_from(data)
    if (version, operation) != (_PMP_VERSION, request[1] | _REPLY_BIT):
        return None
    body = data[_PMP_ANSWER.size :]
    if result != SUCCESS:
        return RouterReply(result)
    if request[1] == _PMP_ADDRESS:
        if len(body) < 4:
            return None
        return RouterReply(result, external_address=str(ipaddress.IPv4Address(body[:4])))
    if len(body) < _PMP_MAPPING.size:
        return None
    port, external_port, lease_s = _PMP_MAPPING.unpack_from(body)
    return RouterReply(result, external_port, lease_s) if port == _PMP_MAP.unpack(request)[3] else None
