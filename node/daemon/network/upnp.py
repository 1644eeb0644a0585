"""Port mapping by UPnP, with async-upnp-client.

That library uses asyncio, so each request has an event loop of its own in a thread. Any host on the local network can
answer a search, so requests go only to the host that answered, and replies are limited in size.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import trio
from async_upnp_client.client import UpnpRequester, UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest, HttpResponse
from async_upnp_client.exceptions import UpnpActionError, UpnpError
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict

from gossamer.node.daemon.network.port_mapping import (
    LEASE_S,
    PERMANENT,
    Grant,
    LeaseRefused,
    RouterError,
    is_local,
)

SSDP_ADDRESS = ("239.255.255.250", 1900)
GATEWAYS = [f"urn:schemas-upnp-org:device:InternetGatewayDevice:{version}" for version in (1, 2)]
CONNECTIONS = (
    "urn:schemas-upnp-org:service:WANIPConnection:",
    "urn:schemas-upnp-org:service:WANPPPConnection:",
)
SEARCH_S = 2
GATEWAYS_MAX = 4
DISCOVER_TIMEOUT_S = 30.0
CALL_S_MAX = 10.0
REPLY_BYTES_MAX = 1 << 18
DESCRIPTION = "gossamer"
"""The mapping's label in the router's admin pages."""
NO_SUCH_MAPPING = 714
REFUSES_LEASES = (725, 402)
"""The errors of routers that support only permanent mappings."""

logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)  # It would quote what any device sends.


class Refusal(RouterError):
    def __init__(self, code: int | None) -> None:
        super().__init__(f"the router rejected the request with error {code}")
        self.code = code


class UpnpRouter:
    """A Router that uses a UPnP gateway device on the network of ``host``."""

    def __init__(self, host: str) -> None:
        self.host = self._listening = host
        self._connection: UpnpService | None = None
        self._one_at_a_time = trio.CapacityLimiter(1)
        """An abandoned request holds this until its thread finishes."""

    async def discover(self) -> None:
        self.host = _multicast_source(self._listening)
        self._connection = await self._ask(partial(_find_connection, self.host), DISCOVER_TIMEOUT_S)

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        try:
            await self._call(
                "AddPortMapping",
                **_mapping_of(external_port),
                NewInternalPort=port,
                NewInternalClient=self.host,
                NewEnabled=True,
                NewPortMappingDescription=DESCRIPTION,
                NewLeaseDuration=lease_s,
            )
        except Refusal as error:
            if lease_s != PERMANENT and error.code in REFUSES_LEASES:
                raise LeaseRefused(str(error)) from error
            raise
        return Grant(external_port, lease_s or LEASE_S)

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        try:
            entry = await self._call("GetSpecificPortMappingEntry", **_mapping_of(external_port))
        except Refusal as error:
            if error.code == NO_SUCH_MAPPING:
                return None
            raise
        match entry:
            case {"NewInternalClient": str(host), "NewInternalPort": int(port)}:
                return (host, port) if entry.get("NewPortMappingDescription") == DESCRIPTION else None
        return None

    async def delete(self, external_port: int) -> None:
        await self._call("DeletePortMapping", **_mapping_of(external_port))

    async def external_address(self) -> str:
        return str((await self._call("GetExternalIPAddress")).get("NewExternalIPAddress") or "")

    async def _call(self, action: str, **arguments: object) -> Mapping[str, Any]:
        assert self._connection is not None
        return await self._ask(partial(self._connection.async_call_action, action, **arguments), CALL_S_MAX)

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
        except UpnpActionError as error:
            raise Refusal(error.error_code) from error
        except Exception as error:  # A malformed reply can raise almost anything.
            raise RouterError(f"the router's answer is unusable: {type(error).__name__}") from error


def _mapping_of(external_port: int) -> dict[str, object]:
    return {"NewRemoteHost": "", "NewExternalPort": external_port, "NewProtocol": "TCP"}


async def _find_connection(source: str) -> UpnpService:
    """Return a connection that is up, or else any. A router often lists an unused one too."""
    connections = []
    for host, location in (await _search(source)).items():
        with contextlib.suppress(UpnpError, RouterError):
            device = await UpnpFactory(_Requester(source, host), non_strict=True).async_create_device(
                location
            )
            connections += [each for each in device.all_services if each.service_type.startswith(CONNECTIONS)]
    if not connections:
        raise RouterError("no router answers by UPnP")
    for connection in connections:
        with contextlib.suppress(UpnpError, RouterError, KeyError):
            if (await connection.async_call_action("GetStatusInfo"))["NewConnectionStatus"] == "Connected":
                return connection
    return connections[0]


async def _search(source: str) -> dict[str, str]:
    """Return the address of each gateway's description, by the gateway's host."""
    locations: dict[str, str] = {}

    async def note(headers: CaseInsensitiveDict) -> None:
        host = headers["_host"]
        if is_local(host) and headers.get("st") in GATEWAYS and len(locations) < GATEWAYS_MAX:
            locations.setdefault(host, headers.get("location", ""))

    await asyncio.gather(
        *(async_search(note, SEARCH_S, kind, (source, 0), SSDP_ADDRESS) for kind in GATEWAYS)
    )
    return locations


class _Requester(UpnpRequester):
    """Talks only to ``host``. The library's own requesters read replies of any size."""

    def __init__(self, source: str, host: str) -> None:
        self._source, self._host = source, host

    async def async_http_request(self, http_request: HttpRequest) -> HttpResponse:
        if urlsplit(url := http_request.url).hostname != self._host:
            raise RouterError("the UPnP device has named another host")
        try:
            async with (
                aiohttp.ClientSession(
                    connector=aiohttp.TCPConnector(local_addr=(self._source, 0))
                ) as session,
                session.request(
                    http_request.method,
                    url,
                    headers=http_request.headers,
                    data=http_request.body,
                    allow_redirects=False,
                ) as reply,
            ):
                body = b""
                async for chunk in reply.content.iter_any():
                    if len(body := body + chunk) > REPLY_BYTES_MAX:
                        raise RouterError("the router's answer is too long")
        except aiohttp.ClientError as error:
            raise RouterError(f"cannot contact the router by UPnP: {type(error).__name__}") from error
        return HttpResponse(reply.status, reply.headers, body.decode(errors="replace"))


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
