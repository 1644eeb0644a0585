"""The addresses that this node announces besides those of its network interfaces.

They come from the router, from peers that report our external IP address, from relays and from the user. They
are announced before any dial-back check, because the first node of a swarm has no peer that could confirm
them.
"""

import ipaddress
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from gossamer.gossip.address_ranges import SCOPES, is_public_host, scope_of
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.libp2p.tcp.listening import host_and_port, multiaddr_of
from gossamer.p2p.transport import Transport

REPORTS_MAX = 16
"""The number of reports of our external IP address that are kept: the latest ones, one per reporter."""
ROUTER = "the router"
NO_HOST = "0.0.0.0"  # noqa: S104 - nothing is bound to it
"""The external address that a router reports when it has none."""
DISSENTERS_MIN = 2
"""How many peers must see another address than the router reports before the router is doubted."""


class OwnAddresses:
    """The only caller of ``transport.announce``. The ports of ``listening`` may have been forwarded by hand."""

    def __init__(self, transport: Transport, listening: Sequence[str] = ()) -> None:
        self.mapped: tuple[str, ...] = ()
        """Public addresses that the router says it forwards to this node."""
        self.manual: tuple[str, ...] = ()
        """Addresses that the user says lead to this node."""
        self.confirmed: tuple[str, ...] = ()
        self.refuted: frozenset[str] = frozenset()
        """Addresses that neighbours dialled without getting an answer."""
        self.router_host = ""
        """The external IP address that the router reports, public or not; empty if unknown."""
        self.pending: set[str] = set()
        """Sources that have yet to finish their first attempt, such as "the router". ``invite`` waits for them."""
        self.transport = transport
        self.listening = tuple(listening)
        self._last_confirmed: tuple[str, ...] = ()
        """The addresses confirmed by the last conclusive check. Unlike ``confirmed``, they outlast all neighbours."""
        self._interface_addresses = _direct(transport.local.addresses)
        """The addresses that the transport announces by itself."""
        self._reports: dict[str, str] = {}
        self._circuits: dict[str, tuple[str, ...]] = {}
        self._callbacks: list[Callable[[], None]] = []

    def on_change(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def set_mapped(self, addresses: Sequence[str]) -> None:
        self.refuted -= set(addresses) - set(self.mapped)
        self.confirmed = tuple(old for old in self.confirmed if old in addresses or old not in self.mapped)
        self.mapped = tuple(addresses)
        self._announce()

    def set_named(self, address: str) -> None:
        self.refuted -= {address}
        self.manual = (address,)
        self._announce()

    def set_router_host(self, host: str) -> None:
        """Record the external IP address that the router reports. ``host`` is empty if no router answers."""
        if host and self.router_host not in ("", host):
            self._forget_reports()
        self.router_host = host
        self.observe(ROUTER, host)

    def observe(self, reporter: str, host: str) -> None:
        """Record that ``reporter`` sees this node at ``host``. A non-public ``host`` withdraws its report."""
        self._reports.pop(reporter, None)
        if is_public_host(host):
            self._reports[reporter] = str(ipaddress.ip_address(host))
        if len(self._reports) > REPORTS_MAX:
            del self._reports[next(iter(self._reports))]
        self._announce()

    def set_circuits(self, source: str, addresses: Sequence[str]) -> None:
        """Replace the relay addresses (``ADDRESS/p2p/RELAY/p2p-circuit``) that ``source`` contributes."""
        self._circuits[source] = tuple(addresses)
        self._announce()

    def set_checked(self, confirmed: Sequence[str], refuted: Collection[str]) -> None:
        self.confirmed, self.refuted = tuple(confirmed), frozenset(refuted)
        if confirmed or refuted:
            self._last_confirmed = self.confirmed
        self._announce()

    @property
    def observed_hosts(self) -> list[str]:
        """Our external IP address in each family, by majority; the newest report breaks a tie."""
        by_family: dict[bool, str] = {}
        for host, _ in Counter(reversed(self._reports.values())).most_common():
            by_family.setdefault(":" in host, host)
        return list(by_family.values())

    @property
    def guessed(self) -> tuple[str, ...]:
        """Our external IP addresses with the listening port. They work only if the port was forwarded by hand."""
        known = {_host_of(address) for address in (*self.mapped, *self.manual, *self.confirmed)}
        sockets = [host_and_port(address) for address in self.listening]
        ports = {
            ":" in host: port for host, port in sockets[::-1] if not ipaddress.ip_address(host).is_loopback
        }
        return tuple(
            multiaddr_of(host, ports[":" in host])
            for host in self.observed_hosts
            if (":" in host) in ports and host not in known
        )

    @property
    def behind_second_nat(self) -> bool:
        """True if the router's external address is private, or differs from the one that peers see."""
        if not self.router_host:
            return False
        seen = [host for reporter, host in self._reports.items() if reporter != ROUTER and ":" not in host]
        disputed = len(seen) >= DISSENTERS_MIN and self.router_host not in seen
        return disputed or not is_public_host(self.router_host)

    def is_doubtful(self, address: str) -> bool:
        """Return whether an address of this node, or of a member behind the same router, looks public but may fail."""
        if address in self.refuted:
            return True
        if split_circuit(address) is not None or address in (*self.manual, *self._last_confirmed):
            return False
        if address in self.mapped:
            return self.behind_second_nat
        return _host_of(address) in self.observed_hosts and address not in self._interface_addresses

    def ranked(self) -> list[str]:
        """Return the announced addresses, with the most widely reachable first and doubtful ones last."""
        return sorted(
            self.transport.local.addresses,
            key=lambda address: (
                self.is_doubtful(address) and scope_of(address) == "anyone",
                address not in self.manual,
                SCOPES.index(scope_of(address)),
            ),
        )

    def _forget_reports(self) -> None:
        """Discard the peers' reports after the address of the machine or its router has changed."""
        self._reports = {reporter: host for reporter, host in self._reports.items() if reporter == ROUTER}
        self._last_confirmed = ()

    def _announce(self) -> None:
        claimed = [address for address in (*self.manual, *self.mapped) if address not in self.refuted]
        circuits = [address for addresses in self._circuits.values() for address in addresses]
        before = self.transport.local.addresses
        self.transport.announce(())
        interfaces = _direct(self.transport.local.addresses)
        if interfaces != self._interface_addresses:
            self._interface_addresses = interfaces
            self._forget_reports()
        guessed = [address for address in self.guessed if address not in self.refuted]
        self.transport.announce(list(dict.fromkeys((*self.confirmed, *claimed))), [*circuits, *guessed])
        if self.transport.local.addresses != before:
            for callback in self._callbacks:
                callback()


def _direct(addresses: Sequence[str]) -> list[str]:
    return [address for address in addresses if split_circuit(address) is None]


def _host_of(address: str) -> str:
    return address.split("/")[2]
