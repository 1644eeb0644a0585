"""Port mapping by UPnP. async-upnp-client finds the gateways.

That library uses asyncio, so each request has an event loop of its own in a thread. Any host on the local network can
answer a search, so requests go only to the host that answered, and replies are limited in size. Routers' descriptions
are often incomplete or no valid XML, so only the few fields that are needed are picked out of them.
"""

import asyncio
import contextlib
import html
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from urllib.parse import urljoin, urlsplit

import aiohttp
import trio
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict

from gossamer.node.daemon.network.port_mapping import (
    LEASE_S,
    PERMANENT,
    Grant,
    LeaseRefused,
    RouterError,
    is_local,
    mapped_address,
)

SSDP_ADDRESS = ("239.255.255.250", 1900)
GATEWAYS = [f"urn:schemas-upnp-org:device:InternetGatewayDevice:{version}" for version in (1, 2)]
CONNECTION = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:[0-9]")
SEARCH_S = 2
SEARCH_DELAYS_S = (0.0, 0.2, 0.5)
"""A search is one datagram, which may be lost."""
GATEWAYS_MAX, CONNECTIONS_MAX = 8, 4
DISCOVER_TIMEOUT_S = 40.0
CALL_S_MAX = 10.0
REPLY_BYTES_MAX = 1 << 18
DESCRIPTION = "gossamer"
"""The mapping's label in the router's admin pages."""
NO_SUCH_MAPPING, TAKEN = 714, 718
REFUSES_LEASES = (725, 402)
"""The errors of routers that support only permanent mappings."""
_ENVELOPE = (
    '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"'
    ' s:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/">'
    '<s:Body><u:{action} xmlns:u="{kind}">{arguments}</u:{action}></s:Body></s:Envelope>'
)
_FIELD = re.compile(r"<(?:[\w-]+:)?(\w+)(?:\s[^<>]*)?>([^<]*)")

logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)  # It would quote what any device sends.


class Refusal(RouterError):
    def __init__(self, code: int) -> None:
        super().__init__(f"the router rejected the request with error {code}")
        self.code = code


@dataclass(frozen=True, slots=True)
class _Connection:
    """A gateway's service that forwards ports. ``source`` is this machine's address."""

    source: str
    host: str
    kind: str
    url: str

    async def call(self, action: str, **arguments: object) -> dict[str, str]:
        """Return the fields of the reply. Raises RouterError."""
        values = "".join(f"<{name}>{value}</{name}>" for name, value in arguments.items())
        body = _ENVELOPE.format(action=action, kind=self.kind, arguments=values)
        headers = {"SOAPAction": f'"{self.kind}#{action}"', "Content-Type": 'text/xml; charset="utf-8"'}
        status, text = await _request(self.source, self.host, self.url, headers, body)
        fields = _fields(text)
        if status != 200 or "errorCode" in fields:
            raise Refusal(_number(fields.get("errorCode", "")) or status)
        return fields

    async def rank(self) -> tuple[bool, bool]:
        """Those that are up and on the internet come first. A router often lists an unused one too."""
        status, address = await asyncio.gather(
            self.call("GetStatusInfo"), self.call("GetExternalIPAddress"), return_exceptions=True
        )
        is_down = isinstance(status, dict) and status.get("NewConnectionStatus", "Connected") != "Connected"
        is_public = isinstance(address, dict) and mapped_address(address.get("NewExternalIPAddress", ""), 1)
        return is_down, not is_public


class UpnpRouter:
    """A Router that uses the UPnP gateway devices on the network of ``host``."""

    def __init__(self, host: str) -> None:
        self.host = self._listening = host
        self._connections: list[_Connection] = []
        """The first is in use. The others are dropped once it has granted a mapping."""
        self._one_at_a_time = trio.CapacityLimiter(1)
        """An abandoned request holds this until its thread finishes."""

    async def discover(self) -> None:
        self.host = _multicast_source(self._listening)
        self._connections = await self._ask(partial(_find_connections, self.host), DISCOVER_TIMEOUT_S)

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """A gateway that fails for another reason than the port or the lease gives way to the next."""
        while True:
            try:
                await self._add(external_port, port, lease_s)
            except RouterError as error:
                code = error.code if isinstance(error, Refusal) else None
                if lease_s != PERMANENT and code in REFUSES_LEASES:
                    raise LeaseRefused(str(error)) from error
                if code == TAKEN or len(self._connections) == 1:
                    raise
                del self._connections[0]
            else:
                del self._connections[1:]
                return Grant(external_port, lease_s or LEASE_S)

    async def _add(self, external_port: int, port: int, lease_s: int) -> None:
        """Some routers give a port to whoever has asked last, so ask who has it, where they can tell."""
        if await self._known_target(external_port) not in (None, (self.host, port)):
            raise Refusal(TAKEN)
        await self._call(
            "AddPortMapping",
            **_mapping_of(external_port),
            NewInternalPort=port,
            NewInternalClient=self.host,
            NewEnabled=1,
            NewPortMappingDescription=DESCRIPTION,
            NewLeaseDuration=lease_s,
        )

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        entry = await self._entry(external_port)
        return _target_of(entry) if entry.get("NewPortMappingDescription") == DESCRIPTION else None

    async def delete(self, external_port: int) -> None:
        if (target := await self._known_target(external_port)) is None or target[0] == self.host:
            await self._call("DeletePortMapping", **_mapping_of(external_port))

    async def external_address(self) -> str:
        return (await self._call("GetExternalIPAddress")).get("NewExternalIPAddress", "")

    async def _known_target(self, external_port: int) -> tuple[str, int] | None:
        with contextlib.suppress(Refusal):
            return _target_of(await self._entry(external_port))
        return None

    async def _entry(self, external_port: int) -> dict[str, str]:
        try:
            return await self._call("GetSpecificPortMappingEntry", **_mapping_of(external_port))
        except Refusal as error:
            if error.code == NO_SUCH_MAPPING:
                return {}
            raise

    async def _call(self, action: str, **arguments: object) -> dict[str, str]:
        return await self._ask(partial(self._connections[0].call, action, **arguments), CALL_S_MAX)

    async def _ask[T](self, request: Callable[[], Awaitable[T]], timeout_s: float) -> T:
        async def limited() -> T:
            return await asyncio.wait_for(request(), timeout_s)

        try:
            # libp2p installs stubs for an older trio, in which this parameter had another name.
            return await trio.to_thread.run_sync(  # type: ignore[call-arg]
                lambda: asyncio.run(limited()), abandon_on_cancel=True, limiter=self._one_at_a_time
            )
        except RouterError:
            raise
        except TimeoutError:
            raise RouterError("the router did not answer in time") from None
        except Exception as error:  # A malformed reply can raise almost anything.
            raise RouterError(f"the router's answer is unusable: {type(error).__name__}") from error


def _mapping_of(external_port: int) -> dict[str, object]:
    return {"NewRemoteHost": "", "NewExternalPort": external_port, "NewProtocol": "TCP"}


def _target_of(entry: Mapping[str, str]) -> tuple[str, int] | None:
    host = entry.get("NewInternalClient")
    return (host, _number(entry.get("NewInternalPort", ""))) if host else None


def _fields(text: str) -> dict[str, str]:
    """Return the text of the first element of each name, in any namespace."""
    return {name: html.unescape(value).strip() for name, value in reversed(_FIELD.findall(text))}


def _number(text: str) -> int:
    return int(text) if re.fullmatch("[0-9]{1,9}", text) else 0


async def _find_connections(source: str) -> list[_Connection]:
    """Return those of all gateways, the most promising first."""
    found = await asyncio.gather(
        *(_connections_of(source, *each) for each in await _search(source)), return_exceptions=True
    )
    if not (connections := [each for listed in found if isinstance(listed, list) for each in listed]):
        raise RouterError("no router answers by UPnP")
    ranks = await asyncio.gather(*(each.rank() for each in connections))
    return sorted(dict.fromkeys(connections), key=lambda each: ranks[connections.index(each)])


async def _connections_of(source: str, host: str, location: str) -> list[_Connection]:
    _, text = await _request(source, host, location)
    connections, base = [], _fields(text).get("URLBase") or location
    for service in map(_fields, re.split(r"<(?:[\w-]+:)?service[\s>]", text)[1:]):
        with contextlib.suppress(KeyError, ValueError):
            kind, url = service["serviceType"], urljoin(base, service["controlURL"])
            if CONNECTION.fullmatch(kind) and urlsplit(url).hostname == host:
                connections.append(_Connection(source, host, kind, url))
    return connections[:CONNECTIONS_MAX]


async def _search(source: str) -> list[tuple[str, str]]:
    """Return each gateway's host, and the address of its description."""
    gateways: list[tuple[str, str]] = []

    async def note(headers: CaseInsensitiveDict) -> None:
        host, _ = gateway = headers["_host"], headers.get("location", "")
        is_new = gateway not in gateways and len(gateways) < GATEWAYS_MAX
        if is_new and is_local(host) and headers.get("st") in GATEWAYS:
            gateways.append(gateway)

    async def search(kind: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await async_search(note, SEARCH_S, kind, (source, 0), SSDP_ADDRESS)

    await asyncio.gather(*(search(kind, delay_s) for delay_s in SEARCH_DELAYS_S for kind in GATEWAYS))
    return gateways


async def _request(
    source: str, host: str, url: str, headers: Mapping[str, str] = {}, body: str | None = None
) -> tuple[int, str]:
    """Return the status and the text of the reply. It talks only to ``host``."""
    if urlsplit(url).hostname != host:
        raise RouterError("the UPnP device has named another host")
    method, data = "POST" if body else "GET", b""
    try:
        async with (
            asyncio.timeout(CALL_S_MAX),
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(source, 0))) as session,
            session.request(method, url, headers=headers, data=body, allow_redirects=False) as reply,
        ):
            async for chunk in reply.content.iter_any():
                if len(data := data + chunk) > REPLY_BYTES_MAX:
                    raise RouterError("the router's answer is too long")
    except aiohttp.ClientError as error:
        raise RouterError(f"cannot contact the router by UPnP: {type(error).__name__}") from error
    return reply.status, data.decode(errors="replace")


def _multicast_source(listening: str) -> str:
    """Return this machine's address on the network that a search reaches. Raises RouterError if there is none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((listening, 0))
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(listening))
            probe.connect(SSDP_ADDRESS)
        except OSError as error:
            raise RouterError(f"there is no local network to ask: {error.strerror}") from error
        return str(probe.getsockname()[0])
