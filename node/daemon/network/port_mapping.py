"""A port of the router that leads here: asked for, kept, and given back.

Owns the search for a router by every protocol that there is (UPnP here, PCP and NAT-PMP in ``port_control``), the
mapping of one TCP port, its renewal, and taking it back at the end. The mapped
address is announced at once (``gossip.discovery.own_addresses``), and withdrawn if neighbours cannot reach it.

Promises: only a mapping that the router has granted to this machine is ever taken back. One that is left over, of a
process that was killed, ends with its lease. Some routers know mappings without an end alone: of those the disk knows
before they are made, and the next start takes back what is left of them. A router that hangs, lies or comes and goes
costs waits that are bounded, and none but this task's.

Relies on: miniupnpc blocks, so it works in threads, one at a time. It follows the URLs that devices of the local
network give, and does not bound the length of their answers.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeVar
from urllib.parse import urlsplit

import msgspec
import structlog
import trio
from miniupnpc import UPnP

from gossamer.gossip.address_ranges import is_routed
from gossamer.gossip.discovery.own_addresses import NO_HOST, ROUTER, OwnAddresses
from gossamer.gossip.disk import Disk
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of

PATH = "port_mapping.json"
LEASE_S = 3600
"""What a router is asked for."""
RENEWED_S_MIN, RENEWED_S_MAX = 60.0, 300.0
"""It is renewed after half of what the router grants, within these: a machine that slept, or woke up behind another
router, notices by nothing else that its port is closed."""
AGAIN_S = 600.0
"""Until the next search, where no router was found or it refused."""
SOON_S = 30.0
"""The same after one did it until now: it may be starting anew. Twice as long each time."""
PORTS_TRIED_MAX = 4
"""The port's own number first, then those after it: another machine of the same home may have it."""
SEARCH_S_MAX = 30.0
"""For a search and the descriptions of what was found."""
CALL_S_MAX = 10.0
"""For any other question."""
TAKE_BACK_S_MAX = 2.0
"""At the end, when somebody waits for the process to stop."""
SSDP = ("239.255.255.250", 1900)
"""Where gateways listen."""
DESCRIPTION = "gossamer"
"""What the router's own pages call the mapping."""

ENDLESS = 0
"""The lease of a mapping that stays until it is taken back."""
LEFT_OVER_MAX = 8
"""Mappings without an end that are remembered: a laptop may have left one at each place where it was."""
REFUSES_LEASES = ("OnlyPermanentLeasesSupported", "Invalid Args")
"""What routers say that know no other: errors 725 and 402."""

T = TypeVar("T")

log = structlog.get_logger()


class RouterError(Exception):
    """There is no router, or it refuses, or does not answer in time; says which."""


class LeaseRefused(RouterError):
    """It may do it without an end."""


class Endless(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A mapping that a router keeps until it is taken back."""

    external_port: int
    host: str
    """This machine, as the router knew it."""
    port: int


@dataclass(frozen=True, slots=True)
class Grant:
    """What a router forwards."""

    external_port: int
    """Which may be another one than it was asked for."""
    lease_s: float
    """For how long, as it says."""


class Router(Protocol):
    """What is asked of a router. Every wait is bounded, and everything raises RouterError."""

    @property
    def host(self) -> str:
        """The address at which it knows this machine."""

    async def discover(self) -> None:
        """Find it; the rest is for the one that was found last."""

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """Have it forward ``external_port`` to this machine's ``port``; again, to renew that.

        Raises LeaseRefused where it may do it with a ``lease_s`` of ENDLESS.
        """

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        """Host and port to which it forwards ``external_port`` for this program; None where it does not."""

    async def delete(self, external_port: int) -> None:
        """Have it forward that no more."""

    async def external_address(self) -> str:
        """Where it says that it is on the internet: any text."""


class PortMapping:
    """Keeps one of ``routers`` forwarding to ``port`` of this machine: the first that does it.

    ``disk`` remembers what would have no end.
    """

    def __init__(self, routers: Sequence[Router], port: int, disk: Disk) -> None:
        self._routers = routers
        self._router = routers[0]
        """The one that is asked now, or was asked last."""
        self._port = port
        self._disk = disk
        self._lease_s = LEASE_S
        self._granted: int | None = None
        """The port outside."""
        self._lost = False
        """Whether one was forwarded until now."""
        self._addresses: tuple[str, ...] = ()
        self._on_change: list[Callable[[Sequence[str]], None]] = []
        self._said: tuple[object, ...] = ()
        self._own: OwnAddresses | None = None
        self._external = ""
        """The external IP address that a router reported in the current round of attempts."""

    def report_to(self, own: OwnAddresses) -> None:
        """Keep ``own`` informed of the mapping and of the router's external address. Call it before ``keep_mapped``."""
        self._own = own
        own.pending.add(ROUTER)
        self.on_change(own.set_mapped)

    def on_change(self, callback: Callable[[Sequence[str]], None]) -> None:
        """Call ``callback(addresses)`` now and whenever the router forwards others: one of the internet, or none."""
        self._on_change.append(callback)
        callback(self._addresses)

    async def keep_mapped(self) -> None:
        """Search, map and renew until cancelled; then take the mapping back."""
        pause_s = AGAIN_S
        try:
            while True:
                self._lost, self._external = False, ""
                errors = [await self._keep_at(router) for router in self._routers]
                self._report()
                self._say("no port forwarded by the router", error="; ".join(errors))
                pause_s = SOON_S if self._lost else min(2 * pause_s, AGAIN_S)
                await trio.sleep(pause_s)
        finally:
            if self._granted is not None:
                with trio.move_on_after(TAKE_BACK_S_MAX) as deadline, contextlib.suppress(RouterError):
                    deadline.shield = True
                    await self._router.delete(self._granted)
                    log.info("port given back to the router", port=self._granted)
                    await self._forget(Endless(self._granted, self._router.host, self._port))

    async def _keep_at(self, router: Router) -> str:
        """Returns why ``router`` does not forward anything, or no longer."""
        self._router, self._lease_s = router, LEASE_S
        try:
            await router.discover()
            await self._take_back_left_over()
            with contextlib.suppress(RouterError):  # Useful even if it refuses to map the port.
                self._note_external(await router.external_address())
            while True:
                lease_s = await self._map()
                await trio.sleep(max(min(lease_s / 2, RENEWED_S_MAX), RENEWED_S_MIN))
        except RouterError as error:
            # Another one may be found next, and what that one forwards is not ours to take back.
            self._lost |= self._granted is not None
            self._granted = None
            self._became(None)
            return str(error)

    async def _map(self) -> float:
        """Returns for how long."""
        grant = await self._add()
        self._granted = grant.external_port
        external = await self._router.external_address()
        address = mapped_address(external, self._granted)
        self._became(address)
        self._note_external(external)
        self._report()
        if address is not None:
            self._say("port forwarded", address=address, to=self._port)
        else:
            # It is kept: the router in front of this one may pass everything on, which a dial finds out.
            self._say("port forwarded by a router that is not on the internet itself", address=repr(external))
        return grant.lease_s

    async def _add(self) -> Grant:
        refusal = RouterError("no port is left")
        wanted = range(self._port, min(self._port + PORTS_TRIED_MAX, 1 << 16))
        for external_port in dict.fromkeys((self._granted or self._port, *wanted)):
            try:
                return await self._ask_for(external_port)
            except RouterError as error:
                refusal = error
        raise refusal

    async def _ask_for(self, external_port: int) -> Grant:
        if self._lease_s != ENDLESS:
            try:
                return await self._router.add(external_port, self._port, self._lease_s)
            except LeaseRefused:
                self._lease_s = ENDLESS
        endless = Endless(external_port, self._router.host, self._port)
        # Before it is made, so that no crash leaves one behind that nobody knows of.
        await self._remember([endless, *(each for each in await self._left_over() if each != endless)])
        try:
            return await self._router.add(external_port, self._port, ENDLESS)
        except RouterError:
            await self._forget(endless)
            raise

    # --- mappings without an end ----------------------------------------------------------------------------------

    async def _take_back_left_over(self) -> None:
        """What this router still keeps for an earlier process; another router may keep the rest."""
        for endless in await self._left_over():
            with contextlib.suppress(RouterError):
                if await self._router.forwards_to(endless.external_port) == (endless.host, endless.port):
                    await self._router.delete(endless.external_port)
                    log.info("port of an earlier start given back to the router", port=endless.external_port)
                    await self._forget(endless)

    async def _left_over(self) -> list[Endless]:
        try:
            return msgspec.json.decode(await self._disk.read(PATH), type=list[Endless])
        except (OSError, ValueError):
            return []

    async def _remember(self, endless: list[Endless]) -> None:
        try:
            if endless:
                await self._disk.write_atomic(PATH, msgspec.json.encode(endless[:LEFT_OVER_MAX]))
            else:
                await self._disk.delete(PATH)
        except OSError as error:
            raise RouterError(f"it keeps ports without an end, and {PATH}: {error.strerror}") from error

    async def _forget(self, endless: Endless) -> None:
        before = await self._left_over()
        if endless in before:
            await self._remember([each for each in before if each != endless])

    def _note_external(self, text: str) -> None:
        """Some routers withhold an external address that is private: they answer with an empty one."""
        with contextlib.suppress(ValueError):
            host = str(ipaddress.IPv4Address(text or NO_HOST))
            if host != NO_HOST or not self._external:
                self._external = host

    def _report(self) -> None:
        if self._own is not None:
            self._own.set_router_host(self._external)
            self._own.pending.discard(ROUTER)

    def _became(self, address: str | None) -> None:
        addresses = () if address is None else (address,)
        if addresses != self._addresses:
            self._addresses = addresses
            for callback in self._on_change:
                callback(addresses)

    def _say(self, event: str, **facts: object) -> None:
        """Once, and again when it is something else."""
        if (said := (event, *facts.values())) != self._said:
            self._said = said
            log.info(event, **facts)


def mapped_address(external: str, port: int) -> str | None:
    """The address that others would dial; None where ``external`` is no IPv4 address of the internet."""
    try:
        ip = ipaddress.IPv4Address(external)
    except ValueError:
        return None
    return multiaddr_of(external, port) if is_routed(external) and not ip.is_multicast else None


def worth_mapping(listening: Sequence[str], own: Sequence[str]) -> tuple[str, int] | None:
    """Host and port of the first IPv4 socket that a router could forward to.

    None where all listen on loopback, and where one of our ``own`` addresses is on the internet without a router.
    """
    if any(is_routed(address.split("/")[2]) for address in own if address.startswith("/ip4/")):
        return None
    for address in listening:
        _, family, host, _, port = address.split("/")
        if family == "ip4" and not ipaddress.IPv4Address(host).is_loopback:
            return host, int(port)
    return None


class UpnpRouter:
    """Implements Router by miniupnpc: the internet gateway device that answers first on the network of ``host``."""

    def __init__(self, host: str) -> None:
        """``host``: the address that is listened on; unspecified, the machine's routes say which network is asked."""
        self._interface = None if ipaddress.IPv4Address(host).is_unspecified else host
        self._upnp = UPnP()
        self._one_at_a_time = trio.CapacityLimiter(1)
        """Held by a call that nobody waits for any more until it has come to its end."""

    async def discover(self) -> None:
        """Search the local network by multicast."""
        self._upnp = await self._ask(partial(_search, self._interface), SEARCH_S_MAX)

    @property
    def host(self) -> str:
        """The address from which this machine speaks with the router."""
        return str(self._upnp.lanaddr)

    async def add(self, external_port: int, port: int, lease_s: int) -> Grant:
        """AddPortMapping."""
        wanted = (external_port, "TCP", self.host, port, DESCRIPTION, "", lease_s)
        try:
            await self._ask(partial(self._upnp.addportmapping, *wanted), CALL_S_MAX)
        except RouterError as error:
            if lease_s != ENDLESS and str(error.__cause__) in REFUSES_LEASES:
                raise LeaseRefused(str(error)) from error
            raise
        return Grant(external_port, lease_s or LEASE_S)

    async def forwards_to(self, external_port: int) -> tuple[str, int] | None:
        """GetSpecificPortMappingEntry, unless another program asked for it."""
        entry = await self._ask(partial(self._upnp.getspecificportmapping, external_port, "TCP"), CALL_S_MAX)
        if entry is None or entry[2] != DESCRIPTION:
            return None
        return str(entry[0]), int(entry[1])

    async def delete(self, external_port: int) -> None:
        """DeletePortMapping."""
        await self._ask(partial(self._upnp.deleteportmapping, external_port, "TCP"), CALL_S_MAX)

    async def external_address(self) -> str:
        """GetExternalIPAddress."""
        return str(await self._ask(self._upnp.externalipaddress, CALL_S_MAX))

    async def _ask(self, question: Callable[[], T], timeout_s: float) -> T:
        try:
            with trio.fail_after(timeout_s):
                # The stubs that come with libp2p are of a trio which called it otherwise.
                return await trio.to_thread.run_sync(  # type: ignore[call-arg]
                    question, abandon_on_cancel=True, limiter=self._one_at_a_time
                )
        except trio.TooSlowError:
            raise RouterError("the router does not answer in time") from None
        except RouterError:
            raise
        except Exception as error:  # The library has no type of its own for what goes wrong.
            raise RouterError(f"the router does not do it: {error}") from error


def _search(interface: str | None) -> UPnP:
    """In a worker thread. Raises RouterError."""
    _check_way(interface)
    upnp = UPnP(multicastif=interface)
    try:
        upnp.discover()
        control = upnp.selectigd()
    except Exception as error:  # As above; and its texts are no help here.
        raise RouterError("no router answers by UPnP") from error
    host = urlsplit(control).hostname or ""
    # Anybody on the local network may answer; requests for a port, which name this machine, do not leave it.
    if not is_local(host):
        raise RouterError(f"what answers by UPnP is not on the local network: {host!r}")
    return upnp


def _check_way(interface: str | None) -> None:
    """Raises RouterError where nothing can be sent to the local network: the library says that on standard error."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            if interface is not None:
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
            probe.connect(SSDP)
        except OSError as error:
            raise RouterError(f"there is no local network to ask: {error.strerror}") from error


def is_local(host: str) -> bool:
    """Whether ``host`` is an IPv4 address that the internet does not know."""
    try:
        return not ipaddress.IPv4Address(host).is_global
    except ValueError:
        return False
