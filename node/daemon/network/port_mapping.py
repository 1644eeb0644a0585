"""Automatic port forwarding: maps one TCP port on the router, renews the mapping and removes it on shutdown.

The protocols are in ``upnp`` and ``port_control``. The mapped address is announced immediately
and withdrawn if neighbours cannot reach it. A router that hangs, lies or disappears causes only bounded
waits.

Only a mapping that the router granted to this machine is ever removed. The mapping of a killed process
expires with its lease. Some routers support only permanent mappings, so those are recorded on disk before
they are created, and the next start removes any leftovers.
"""

import contextlib
import ipaddress
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec
import structlog
import trio

from gossamer.gossip.address_ranges import is_public_host
from gossamer.gossip.discovery.own_addresses import NO_HOST, ROUTER, OwnAddresses
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of

PATH = "port_mapping.json"
LEASE_S = 3600
RENEWED_S_MIN, RENEWED_S_MAX = 60.0, 300.0
"""Bounds on the renewal interval. Only a renewal reveals that the port closed during sleep or a change of routers."""
RETRY_S = 600.0
FIRST_RETRY_S = 30.0
"""The first retry interval after losing a mapping, since the router may be rebooting. It doubles each time."""
PORTS_TRIED_MAX = 4
"""External ports to try, counting up from the listen port. Another machine on the LAN may be using that one."""
REMOVE_S_MAX = 2.0
"""Short, because the user is waiting for the node to stop."""

PERMANENT = 0
LEFT_OVER_MAX = 8
"""How many permanent mappings are remembered. A laptop may have left one on each network that it visited."""


log = structlog.get_logger()


class RouterError(Exception):
    """No router was found, or it refused a request or timed out."""


class LeaseRefused(RouterError):
    """The router refused a lease, but may accept a permanent mapping."""


class PermanentMapping(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    external_port: int
    host: str
    """This machine's address as the router saw it."""
    port: int


@dataclass(frozen=True, slots=True)
class Grant:
    external_port: int
    """May differ from the requested port."""
    lease_s: float


class Router(Protocol):
    """A port mapping protocol. Every method has a timeout and raises RouterError."""

    @property
    def host(self) -> str:
        """This machine's address as the router sees it."""

    async def discover(self) -> None:
        """Find the router. The other methods use the one found last."""

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """Create or renew a mapping to ``port``. Raises LeaseRefused if a PERMANENT lease may succeed instead."""

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        """Return the host and port of this program's mapping of ``external_port``, or None if there is none."""

    async def delete(self, external_port: int) -> None:
        """Delete the mapping."""

    async def external_address(self) -> str:
        """Return the external address that the router reports. The text is not validated."""


class PortMapping:
    """Keeps ``port`` forwarded, using the first of ``routers`` that works. ``disk`` records permanent mappings."""

    def __init__(self, routers: Sequence[Router], port: int, disk: Disk) -> None:
        self._routers = routers
        self._router = routers[0]
        """The router in use, or the one tried last."""
        self._port = port
        self._disk = disk
        self._file = StoredFile(PATH, list[PermanentMapping], JSON)
        self._lease_s = LEASE_S
        self._external_port: int | None = None
        self._lost = False
        """True if a mapping was lost in the current round of attempts."""
        self._addresses: tuple[str, ...] = ()
        self._on_change: list[Callable[[Sequence[str]], None]] = []
        self._last_logged: tuple[object, ...] = ()
        self._own: OwnAddresses | None = None
        self._external_host = ""
        """The external IP address that a router reported in the current round of attempts."""

    def report_to(self, own: OwnAddresses) -> None:
        """Keep ``own`` informed of the mapping and of the router's external address. Call it before ``keep_mapped``."""
        self._own = own
        own.pending.add(ROUTER)
        self.on_change(own.set_mapped)

    def on_change(self, callback: Callable[[Sequence[str]], None]) -> None:
        """Call ``callback`` with the mapped public addresses (one or none), now and whenever they change."""
        self._on_change.append(callback)
        callback(self._addresses)

    async def keep_mapped(self) -> None:
        pause_s = RETRY_S
        try:
            while True:
                self._lost, self._external_host = False, ""
                errors = [await self._keep_mapped_with(router) for router in self._routers]
                self._report()
                self._log_if_changed(
                    "no port forwarded by the router", error="; ".join(dict.fromkeys(errors))
                )
                pause_s = FIRST_RETRY_S if self._lost else min(2 * pause_s, RETRY_S)
                await trio.sleep(pause_s)
        finally:
            if self._external_port is not None:
                with trio.move_on_after(REMOVE_S_MAX) as deadline, contextlib.suppress(RouterError):
                    deadline.shield = True
                    await self._router.delete(self._external_port)
                    log.info("port mapping removed", port=self._external_port)
                    await self._forget(PermanentMapping(self._external_port, self._router.host, self._port))

    async def _keep_mapped_with(self, router: Router) -> str:
        """Keep the port mapped with ``router`` for as long as possible, and return the reason for the failure."""
        self._router, self._lease_s = router, LEASE_S
        try:
            await router.discover()
            await self._remove_leftovers()
            with contextlib.suppress(RouterError):  # Useful even if it refuses to map the port.
                self._note_external(await router.external_address())
            while True:
                lease_s = await self._map()
                await trio.sleep(max(min(lease_s / 2, RENEWED_S_MAX), RENEWED_S_MIN))
        except RouterError as error:
            # The next discovery may find a different router, whose mapping of that port is not ours to remove.
            self._lost |= self._external_port is not None
            self._external_port = None
            self._set_address(None)
            return str(error)

    async def _map(self) -> float:
        grant = await self._add()
        self._external_port = grant.external_port
        external = await self._router.external_address()
        address = mapped_address(external, self._external_port)
        self._set_address(address)
        self._note_external(external)
        self._report()
        if address is not None:
            self._log_if_changed("port forwarded", address=address, to=self._port)
        else:
            # Keep the mapping: the upstream router may forward all ports, which a probe dial will reveal.
            self._log_if_changed(
                "port forwarded by a router that is not on the internet itself", address=repr(external)
            )
        return grant.lease_s

    async def _add(self) -> Grant:
        refusal = RouterError("no port is left")
        wanted = range(self._port, min(self._port + PORTS_TRIED_MAX, 1 << 16))
        for external_port in dict.fromkeys((self._external_port or self._port, *wanted)):
            try:
                return await self._ask_for(external_port)
            except RouterError as error:
                refusal = error
        raise refusal

    async def _ask_for(self, external_port: int) -> Grant:
        if self._lease_s != PERMANENT:
            try:
                return await self._router.add(external_port, self._port, self._lease_s)
            except LeaseRefused:
                self._lease_s = PERMANENT
        permanent = PermanentMapping(external_port, self._router.host, self._port)
        # Record it first, so that a crash cannot leave an untracked mapping.
        await self._save_permanent(
            [permanent, *(other for other in await self._load_permanent() if other != permanent)]
        )
        try:
            return await self._router.add(external_port, self._port, PERMANENT)
        except RouterError:
            await self._forget(permanent)
            raise

    async def _remove_leftovers(self) -> None:
        """Remove the mappings that earlier processes left on this router. Keep the entries for other routers."""
        for permanent in await self._load_permanent():
            with contextlib.suppress(RouterError):
                target = await self._router.forwards_to(permanent.external_port)
                if target == (permanent.host, permanent.port):
                    await self._router.delete(permanent.external_port)
                    log.info("leftover port mapping removed", port=permanent.external_port)
                    await self._forget(permanent)

    async def _load_permanent(self) -> list[PermanentMapping]:
        return await self._file.load(self._disk) or []

    async def _save_permanent(self, permanent: list[PermanentMapping]) -> None:
        try:
            if permanent:
                await self._file.write(self._disk, permanent[:LEFT_OVER_MAX])
            else:
                await self._disk.delete(PATH)
        except OSError as error:
            raise RouterError(f"cannot record a permanent mapping in {PATH}: {error.strerror}") from error

    async def _forget(self, permanent: PermanentMapping) -> None:
        before = await self._load_permanent()
        if permanent in before:
            await self._save_permanent([other for other in before if other != permanent])

    def _note_external(self, text: str) -> None:
        """Record the router's external address. Some routers report an empty one if it is private."""
        with contextlib.suppress(ValueError):
            host = str(ipaddress.IPv4Address(text or NO_HOST))
            if host != NO_HOST or not self._external_host:
                self._external_host = host

    def _report(self) -> None:
        if self._own is not None:
            self._own.set_router_host(self._external_host)
            self._own.pending.discard(ROUTER)

    def _set_address(self, address: str | None) -> None:
        addresses = () if address is None else (address,)
        if addresses != self._addresses:
            self._addresses = addresses
            for callback in self._on_change:
                callback(addresses)

    def _log_if_changed(self, event: str, **facts: object) -> None:
        if (entry := (event, *facts.values())) != self._last_logged:
            self._last_logged = entry
            log.info(event, **facts)


def mapped_address(external: str, port: int) -> str | None:
    """Return the multiaddr that peers would dial, or None if ``external`` is not a public IPv4 address."""
    try:
        ip = ipaddress.IPv4Address(external)
    except ValueError:
        return None
    return multiaddr_of(external, port) if is_public_host(external) and not ip.is_multicast else None


def worth_mapping(listening: Sequence[str], own: Sequence[str]) -> tuple[str, int] | None:
    """Return the host and port of the first non-loopback IPv4 socket, unless an ``own`` address is already public."""
    if any(is_public_host(address.split("/")[2]) for address in own if address.startswith("/ip4/")):
        return None
    for address in listening:
        _, family, host, _, port = address.split("/")
        if family == "ip4" and not ipaddress.IPv4Address(host).is_loopback:
            return host, int(port)
    return None


def is_local(host: str) -> bool:
    try:
        return not ipaddress.IPv4Address(host).is_global
    except ValueError:
        return False
