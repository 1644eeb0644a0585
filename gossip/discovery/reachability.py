"""Find out whether other peers can dial this node, and use relays if they cannot.

The node asks neighbours to dial it back. The result decides which of its addresses are confirmed, whether it
acts as a relay, and whether it reserves slots at relays itself. Only neighbours that see this node at a
public address are asked. A lying neighbour costs at most a detour or a failed dial until the next check.

The protocol resembles AutoNAT but has its own messages: AutoNAT depends on identify, which the simulator lacks.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

import structlog
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.gossip.address_ranges import is_public_host, most_diverse
from gossamer.gossip.discovery.address_book import AddressBook, can_be_dialled
from gossamer.gossip.discovery.connection_manager import ConnectionManager
from gossamer.gossip.discovery.messages import REACH_PROTOCOL, DialBack, WantDialBack
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.membership.swarm import Swarm
from gossamer.p2p.circuits import circuit_address, split_circuit
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of
from gossamer.p2p.transport import PeerId, PeerInfo

DIAL_BACK_PEERS_MAX = 4
POLL_S = 2.0
"""The polling interval while this node needs relays or has relayed connections."""
IDLE_POLL_S = 10.0
RECHECK_S = 600.0
"""The interval between conclusive checks. Routers restart and laptops change networks."""
RELAYS_WANTED = 2
"""More than one, because a relay can disappear at any time."""
DECLINED_S = 300.0
"""The delay before retrying a relay whose reply was malformed, or a peer that could not be dialled directly."""
RESERVE_AGAIN_S = 30.0
"""The delay before retrying a relay that declined or was lost. It may only have restarted."""
PORTS_MAX = 4  # Ports dialled for one request.
DIAL_BACKS_MAX = 4  # Requests served at once. Each peer may have only one.

Reach = Literal["unknown", "public", "private"]
"""``public``: other peers can dial this node. ``private``: they cannot. ``unknown``: no check was conclusive."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ReachabilityResult:
    reach: Reach
    addresses: tuple[str, ...]
    """The addresses that at least half of the neighbours reached."""


def combine_dial_backs(replies: Sequence[DialBack], claimed: Sequence[str]) -> ReachabilityResult:
    """Combine dial-back replies: the node is public if at least half of those that see a public address reached it.

    ``claimed`` lists the addresses in the request. A reported address counts only if it combines the observed
    host with one of their ports, so a neighbour cannot make us announce an arbitrary address.
    """
    answers = [
        set(reply.answered) & set(dial_back_targets(reply.host, claimed))
        for reply in replies
        if is_public_host(reply.host)
    ]
    if not answers:
        return ReachabilityResult("unknown", ())
    counted = Counter(address for answered in answers for address in answered)
    agreed = tuple(sorted(address for address, votes in counted.items() if 2 * votes >= len(answers)))
    reached = sum(bool(answered) for answered in answers)
    return ReachabilityResult("public" if 2 * reached >= len(answers) else "private", agreed)


def unanswered(replies: Sequence[DialBack], claimed: Sequence[str]) -> set[str]:
    """Return the addresses that at least one neighbour dialled and none reached."""
    hosts = [reply.host for reply in replies if is_public_host(reply.host)]
    dialled = {address for host in hosts for address in dial_back_targets(host, claimed)}
    return dialled - {address for reply in replies for address in reply.answered}


def dial_back_targets(host: str, claimed: Sequence[str]) -> list[str]:
    """Return the dial-back targets: the requester's observed ``host`` with the ports in ``claimed``.

    No other host is dialled, so a request cannot target a third party. DNS names and circuits are skipped.
    """
    ports = dict.fromkeys(
        port
        for address in claimed
        if split_circuit(address) is None
        for _, family, _, _, port in [address.split("/")]
        if family in ("ip4", "ip6")
    )
    return [multiaddr_of(host, int(port)) for port in list(ports)[:PORTS_MAX]]


def dial_back_address(address: str) -> str:
    """Return ``address`` for a dial-back request. A DNS name would be skipped, so only its port is sent."""
    _, family, _, _, port = address.split("/")
    return address if family in ("ip4", "ip6") else multiaddr_of("127.0.0.1", int(port))


class Reachability:
    def __init__(self, swarm: Swarm, *, connections: ConnectionManager, book: AddressBook) -> None:
        self.reach: Reach = "unknown"
        self.addresses = OwnAddresses(swarm.transport)
        """The addresses that this node announces. Report observed hosts and public relay circuits to it."""
        self._swarm = swarm
        self._transport = swarm.transport
        self._connections = connections
        self._book = book
        self._reputation = swarm.reputation
        self._limits = swarm.limits
        self._checked_addresses: set[str] = set()
        """The mapped, named and guessed addresses at the time of the last check."""
        self._relays: dict[PeerId, str] = {}
        """The circuit address through each relay at which this node holds a reservation."""
        self._reservations: dict[PeerId, trio.CancelScope] = {}
        self._check_at_s = 0.0
        self._retry_at_s: dict[PeerId, float] = {}
        self._dialled_back: set[PeerId] = set()
        self._on_change: list[Callable[[], None]] = []
        self.addresses.on_change(self._changed)

    def use(self, addresses: OwnAddresses) -> None:
        """Continue with the addresses that the daemon collected while it was starting. Call it before ``run``."""
        self.addresses = addresses
        addresses.on_change(self._changed)

    @property
    def mapped(self) -> tuple[str, ...]:
        return self.addresses.mapped

    @property
    def relays(self) -> list[PeerId]:
        """The relays through which this node is reachable, both members and public relays, sorted."""
        circuits = filter(None, map(split_circuit, self._transport.local.addresses))
        return sorted({relay for _, relay in circuits})

    def mapped_at(self, addresses: Sequence[str]) -> None:
        """Replace the addresses that the router forwards to this node, announce them and schedule a check."""
        self.addresses.set_mapped(addresses)
        self._check_at_s = 0.0

    def on_change(self, callback: Callable[[], None]) -> None:
        self._on_change.append(callback)

    async def run(self) -> None:
        self._swarm.serve(REACH_PROTOCOL, WantDialBack, self._dial_back)
        await trio.sleep(POLL_S)
        async with trio.open_nursery() as nursery:
            while True:
                await self._check_if_due()
                self._maintain_reservations(nursery)
                busy = self._upgrade_circuits(nursery) or self.reach == "private"
                await trio.sleep(POLL_S if busy else IDLE_POLL_S)

    async def _check_if_due(self) -> None:
        unchecked = {*self.addresses.manual, *self.mapped, *self.addresses.guessed}
        if unchecked != self._checked_addresses:
            self._checked_addresses, self._check_at_s = unchecked, 0.0
        if not self._connections.neighbours:
            # The node may be on another network when it reconnects, so check again then.
            self._check_at_s = 0.0
            self._apply_result(ReachabilityResult("unknown", ()), set())
        elif (now_s := trio.current_time()) >= self._check_at_s:
            # Set this before the check, so that a port mapping made during it triggers another one.
            self._check_at_s = now_s + RECHECK_S
            result, refuted, hosts = await self._request_dial_backs()
            if result.reach != "unknown":
                self._apply_result(result, refuted)
                for peer, host in hosts.items():
                    self.addresses.observe(peer, host)
            else:
                self._check_at_s = 0.0

    async def _request_dial_backs(self) -> tuple[ReachabilityResult, set[str], dict[PeerId, str]]:
        """Ask a few neighbours in different address ranges to dial back.

        Return the combined result, the addresses that they could not reach, and the host that each one observed.
        """
        local = [address for address in self._transport.local.addresses if split_circuit(address) is None]
        candidates = dict.fromkeys((*self.addresses.manual, *self.mapped, *local))
        own = list(candidates)[: self._limits.addresses_per_peer_max]
        requested = list(dict.fromkeys(map(dial_back_address, own)))
        seen = {peer: self._transport.host_of(peer) for peer in self._connections.neighbours}
        public_peers = [
            (peer, multiaddr_of(host, 1)) for peer, host in seen.items() if host and is_public_host(host)
        ]
        replies: list[DialBack] = []
        hosts: dict[PeerId, str] = {}

        async def ask(peer: PeerId) -> None:
            try:
                request = WantDialBack(addresses=requested)
                reply = await self._swarm.call(peer, REACH_PROTOCOL, request, DialBack)
            except (TransportError, MalformedMessage) as error:
                log.debug("dial-back request failed", peer=peer, error=error.what)
            else:
                replies.append(reply)
                hosts[peer] = reply.host

        if own and public_peers:
            async with trio.open_nursery() as nursery:
                for peer in most_diverse(public_peers, DIAL_BACK_PEERS_MAX):
                    nursery.start_soon(ask, peer)
        # A node that announces a DNS name wants to be dialled by that name, so do not announce its IP address.
        ip_addresses = [address for address in own if dial_back_address(address) == address]
        result = ReachabilityResult(
            combine_dial_backs(replies, requested).reach, combine_dial_backs(replies, ip_addresses).addresses
        )
        return result, unanswered(replies, requested), hosts

    def _apply_result(self, result: ReachabilityResult, refuted: set[str]) -> None:
        if result.reach != self.reach:
            log.info("reachability", reach=result.reach, addresses=result.addresses)
        self.reach = result.reach
        self._transport.offer_relay(result.reach == "public")
        self.addresses.set_checked(result.addresses, refuted)

    def _announce_circuits(self) -> None:
        self.addresses.set_circuits("members", list(self._relays.values()))

    def _changed(self) -> None:
        for callback in self._on_change:
            callback()

    async def _dial_back(self, peer: PeerId, request: WantDialBack) -> DialBack:
        if self._reputation.is_blocked(peer):
            raise CallRefused("banned", "this peer does not accept dial-back requests from you now")
        host = self._transport.host_of(peer)
        if host is None:
            raise CallRefused("relayed", "the requester's address is unknown on a relayed connection")
        if peer in self._dialled_back or len(self._dialled_back) >= DIAL_BACKS_MAX:
            raise CallRefused("busy", "too many dial-back requests; try another peer or retry later")
        chars_max = self._limits.address_chars_max
        usable = [address for address in request.addresses if can_be_dialled(address, chars_max=chars_max)]
        answered: list[str] = []

        async def dial(address: str) -> None:
            try:
                await self._transport.answers_at(peer, address)
            except TransportError as error:
                log.debug("dial-back failed", peer=peer, error=error.what)
            else:
                answered.append(address)

        self._dialled_back.add(peer)
        try:
            async with trio.open_nursery() as nursery:
                for address in dial_back_targets(host, usable):
                    nursery.start_soon(dial, address)
        finally:
            self._dialled_back.discard(peer)
        return DialBack(host=host, answered=sorted(answered))

    def _maintain_reservations(self, nursery: trio.Nursery) -> None:
        now_s, neighbours = trio.current_time(), set(self._connections.neighbours)
        self._retry_at_s = {peer: at_s for peer, at_s in self._retry_at_s.items() if at_s > now_s}
        for relay, reservation in self._reservations.items():
            if relay not in neighbours or self.reach != "private":
                reservation.cancel()
        if self.reach == "private" and len(self._reservations) < RELAYS_WANTED:
            for relay, address in self._candidates(RELAYS_WANTED - len(self._reservations)).items():
                self._reservations[relay] = trio.CancelScope()
                nursery.start_soon(self._hold_reservation, relay, address)

    def _candidates(self, count: int) -> dict[PeerId, str]:
        """Choose relays in different address ranges among the neighbours that we have dialled at a public address."""
        chars_max = self._limits.address_chars_max
        dialled = {peer: self._transport.dialled(peer) for peer in self._connections.neighbours}
        eligible = [
            (peer, address)
            for peer, address in dialled.items()
            if address is not None
            and split_circuit(address) is None
            and can_be_dialled(circuit_address(address, peer), chars_max=chars_max)
            and is_public_host(self._transport.host_of(peer) or "")
            and peer not in self._reservations
            and peer not in self._retry_at_s
        ]
        return most_diverse(eligible, count)

    async def _hold_reservation(self, relay: PeerId, address: str) -> None:
        try:
            with self._reservations[relay]:
                await self._transport.hold_reservation(relay, partial(self._on_reserved, relay, address))
        except TransportError as error:
            log.debug("relay reservation failed", peer=relay, error=error.what)
            self._retry_at_s[relay] = trio.current_time() + RESERVE_AGAIN_S
        except MalformedMessage as error:
            self._reputation.penalize(relay, "malformed", error.what)
            self._retry_at_s[relay] = trio.current_time() + DECLINED_S
        finally:
            del self._reservations[relay]
            if self._relays.pop(relay, None) is not None:
                log.info("relay lost", peer=relay)
                self._announce_circuits()

    def _on_reserved(self, relay: PeerId, address: str) -> None:
        log.info("reachable through a relay", peer=relay)
        self._relays[relay] = circuit_address(address, relay)
        self._announce_circuits()

    def _upgrade_circuits(self, nursery: trio.Nursery) -> bool:
        """Dial relayed neighbours directly and return whether there are any. Both ends try, as only one may succeed."""
        circuits = [
            peer for peer in self._connections.neighbours if self._transport.relay_of(peer) is not None
        ]
        for peer in circuits:
            if peer not in self._retry_at_s:
                self._retry_at_s[peer] = trio.current_time() + DECLINED_S
                nursery.start_soon(self._dial_directly, peer)
        return bool(circuits)

    async def _dial_directly(self, peer: PeerId) -> None:
        try:
            await self._transport.connect(self._book.get(peer) or PeerInfo(peer, ()), direct=True)
        except TransportError as error:
            log.debug("direct dial failed, still relayed", peer=peer, error=error.what)
        else:
            log.info("connected directly, without the relay", peer=peer)
