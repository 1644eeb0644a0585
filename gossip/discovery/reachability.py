"""Whether others can dial this peer, and by which way where they cannot.

Owns REACH_PROTOCOL: neighbours are asked to dial back, and asked themselves they dial nobody but the host that the
question came from. Owns what follows from the answers: which of ``own_addresses`` hold, whether this peer relays for
others, the reservations at relays where it cannot be dialled itself, and the attempts to replace a relayed connection
by a direct one. Never decides whom to be connected with (``gossip.discovery.connection_manager``).

Only neighbours who see this peer at an address of the internet can tell what the internet can do; on a local network
alone nobody is asked, and nothing changes. One who lies costs a detour, or a dial that fails, until the next look.

Not AutoNAT's messages but our own: those go over identify, which the simulated network does not have.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

import structlog
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.gossip.address_ranges import is_routed, most_diverse
from gossamer.gossip.discovery.address_book import AddressBook, can_be_dialled
from gossamer.gossip.discovery.connection_manager import Links
from gossamer.gossip.discovery.messages import REACH_PROTOCOL, DialBack, WantDialBack
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.membership.swarm import Swarm
from gossamer.p2p.libp2p.relay.client import circuit_address, split_circuit
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerRecord

ASKED_MAX = 4
"""Neighbours who are asked at a time."""
LOOK_S = 2.0
"""While something is to be done about relays."""
CALM_LOOK_S = 10.0
ASKED_AGAIN_S = 600.0
"""Once there was an answer: routers are switched off and laptops carried home."""
RELAYS_WANTED = 2
"""One may go at any moment."""
DECLINED_S = 300.0
"""Until a relay that declined, or a peer that could not be dialled directly, is tried again."""
PORTS_MAX = 4
"""Of one question."""
DIAL_BACKS_MAX = 4
"""Questions that are worked on at once, one of each peer."""

Reach = Literal["unknown", "public", "private"]
"""``public``: others can dial this peer. ``private``: they cannot. ``unknown``: nobody could tell so far."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Verdict:
    """What follows from what neighbours have said."""

    reach: Reach
    addresses: tuple[str, ...]
    """At which most of them got an answer."""


def judge(views: Sequence[DialBack], claimed: Sequence[str]) -> Verdict:
    """What those say together who see this peer on the internet: at least half of them must have got an answer.

    ``claimed``: the addresses they were asked about. An answer from anywhere but the host that they see, at a port of
    these, was never asked for, and others are not told of it.
    """
    answers = [
        set(view.answered) & set(where_to_dial(view.host, claimed)) for view in views if is_routed(view.host)
    ]
    if not answers:
        return Verdict("unknown", ())
    counted = Counter(address for answered in answers for address in answered)
    agreed = tuple(sorted(address for address, votes in counted.items() if 2 * votes >= len(answers)))
    reached = sum(bool(answered) for answered in answers)
    return Verdict("public" if 2 * reached >= len(answers) else "private", agreed)


def unanswered(views: Sequence[DialBack], claimed: Sequence[str]) -> set[str]:
    """The addresses that some neighbour dialled and at which none got an answer."""
    dialled = {each for view in views if is_routed(view.host) for each in where_to_dial(view.host, claimed)}
    return dialled - {each for view in views for each in view.answered}


def where_to_dial(host: str, claimed: Sequence[str]) -> list[str]:
    """Where an asker whose packets come from ``host`` may be dialled: there and nowhere else, at the ports it claims.

    So nobody can have a third party dialled. Names and ways through relays are passed over.
    """
    ports = dict.fromkeys(
        port
        for address in claimed
        if split_circuit(address) is None
        for _, family, _, _, port in [address.split("/")]
        if family in ("ip4", "ip6")
    )
    return [multiaddr_of(host, int(port)) for port in list(ports)[:PORTS_MAX]]


def to_ask_about(address: str) -> str:
    """What neighbours are told of ``address``: of a name its port alone, in a form that they do not pass over."""
    _, family, _, _, port = address.split("/")
    return address if family in ("ip4", "ip6") else multiaddr_of("127.0.0.1", int(port))


class Reachability:
    """What one peer knows of its own reachability, and does about it."""

    def __init__(self, swarm: Swarm, *, links: Links, book: AddressBook) -> None:
        self.reach: Reach = "unknown"
        self.addresses = OwnAddresses(swarm.transport)
        """What this peer announces. Report observed hosts and circuits through public relays there."""
        self._swarm = swarm
        self._transport = swarm.transport
        self._links = links
        self._book = book
        self._ledger = swarm.ledger
        self._limits = swarm.limits
        self._asked_about: set[str] = set()
        """The mapped, named and guessed addresses at the time of the last check."""
        self._relays: dict[PeerId, str] = {}
        """At which this peer holds a reservation, and its address through each."""
        self._asking: dict[PeerId, trio.CancelScope] = {}
        """Relays that are asked or hold a reservation of ours."""
        self._ask_at_s = 0.0
        self._not_before_s: dict[PeerId, float] = {}
        """When to try a relay again, or a direct connection."""
        self._dialled_back: set[PeerId] = set()
        self._on_change: list[Callable[[], None]] = []
        self.addresses.on_change(self._changed)

    def use(self, addresses: OwnAddresses) -> None:
        """Continue with the addresses that the daemon collected while it was starting. Call it before ``run``."""
        self.addresses = addresses
        addresses.on_change(self._changed)

    @property
    def mapped(self) -> tuple[str, ...]:
        """Where a router says that it forwards to this peer."""
        return self.addresses.mapped

    @property
    def relays(self) -> list[PeerId]:
        """Through whom this peer can be reached, sorted: members and public relays."""
        circuits = filter(None, map(split_circuit, self._transport.local.addresses))
        return sorted({relay for _, relay in circuits})

    def mapped_at(self, addresses: Sequence[str]) -> None:
        """A router says that it forwards ``addresses`` to this peer, and no others: announce and check them."""
        self.addresses.set_mapped(addresses)
        self._ask_at_s = 0.0

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call ``callback()`` when others have to be told of other addresses."""
        self._on_change.append(callback)

    async def run(self) -> None:
        """Look, ask and answer until cancelled."""
        self._swarm.serve(REACH_PROTOCOL, WantDialBack, self._dial_back)
        await trio.sleep(LOOK_S)
        async with trio.open_nursery() as nursery:
            while True:
                await self._look()
                self._keep_relays(nursery)
                busy = self._replace_circuits(nursery) or self.reach == "private"
                await trio.sleep(LOOK_S if busy else CALM_LOOK_S)

    # --- can we be dialled? -------------------------------------------------------------------------------------

    async def _look(self) -> None:
        unchecked = {*self.addresses.named, *self.mapped, *self.addresses.guessed}
        if unchecked != self._asked_about:
            self._asked_about, self._ask_at_s = unchecked, 0.0
        if not self._links.neighbours:
            # Wherever this peer is when it has some again, it has to be asked anew.
            self._ask_at_s = 0.0
            self._learn(Verdict("unknown", ()), set())
        elif (now_s := trio.current_time()) >= self._ask_at_s:
            # Before the question, so that a mapping which is made meanwhile leads to another one.
            self._ask_at_s = now_s + ASKED_AGAIN_S
            verdict, refuted, hosts = await self._ask_around()
            if verdict.reach != "unknown":
                self._learn(verdict, refuted)
                for peer, host in hosts.items():
                    self.addresses.observe(peer, host)
            else:
                self._ask_at_s = 0.0

    async def _ask_around(self) -> tuple[Verdict, set[str], dict[PeerId, str]]:
        """Ask a few neighbours in different address ranges to dial back.

        Returns their verdict, the addresses that they could not reach, and the host at which each sees this peer.
        """
        local = [each for each in self._transport.local.addresses if split_circuit(each) is None]
        own = list(dict.fromkeys((*self.addresses.named, *self.mapped, *local)))[
            : self._limits.addresses_per_peer_max
        ]
        asked = list(dict.fromkeys(map(to_ask_about, own)))
        seen = {peer: self._transport.host_of(peer) for peer in self._links.neighbours}
        near = [(peer, multiaddr_of(host, 1)) for peer, host in seen.items() if host and is_routed(host)]
        views: list[DialBack] = []
        hosts: dict[PeerId, str] = {}

        async def ask(peer: PeerId) -> None:
            try:
                view = await call(
                    self._transport,
                    peer,
                    REACH_PROTOCOL,
                    WantDialBack(addresses=asked),
                    DialBack,
                    timeout_s=self._limits.call_timeout_s,
                )
            except (TransportError, MalformedMessage) as error:
                log.debug("not dialled back", peer=peer, error=error.what)
            else:
                views.append(view)
                hosts[peer] = view.host

        if own and near:
            async with trio.open_nursery() as nursery:
                for peer in most_diverse(near, ASKED_MAX):
                    nursery.start_soon(ask, peer)
        # Whoever announces a name wants others to come by it: they are not told of the host that it leads to.
        told = [each for each in own if to_ask_about(each) == each]
        verdict = Verdict(judge(views, asked).reach, judge(views, told).addresses)
        return verdict, unanswered(views, asked), hosts

    def _learn(self, verdict: Verdict, refuted: set[str]) -> None:
        if verdict.reach != self.reach:
            log.info("reachability", reach=verdict.reach, addresses=verdict.addresses)
        self.reach = verdict.reach
        self._transport.offer_relay(verdict.reach == "public")
        self.addresses.set_checked(verdict.addresses, refuted)

    def _tell(self) -> None:
        self.addresses.set_circuits("members", list(self._relays.values()))

    def _changed(self) -> None:
        for callback in self._on_change:
            callback()

    # --- dialling others back -----------------------------------------------------------------------------------

    async def _dial_back(self, peer: PeerId, request: WantDialBack) -> DialBack:
        if self._ledger.shuns(peer):
            raise CallRefused("banned", "this peer dials nobody back for you now")
        host = self._transport.host_of(peer)
        if host is None:
            raise CallRefused("relayed", "a relay stands between, so it cannot be told where the asker is")
        if peer in self._dialled_back or len(self._dialled_back) >= DIAL_BACKS_MAX:
            raise CallRefused("busy", "too many have asked to be dialled back; ask another peer, or later")
        chars_max = self._limits.address_chars_max
        usable = [each for each in request.addresses if can_be_dialled(each, chars_max=chars_max)]
        answered: list[str] = []

        async def dial(address: str) -> None:
            try:
                await self._transport.answers_at(peer, address)
            except TransportError as error:
                log.debug("cannot be dialled", peer=peer, error=error.what)
            else:
                answered.append(address)

        self._dialled_back.add(peer)
        try:
            async with trio.open_nursery() as nursery:
                for address in where_to_dial(host, usable):
                    nursery.start_soon(dial, address)
        finally:
            self._dialled_back.discard(peer)
        return DialBack(host=host, answered=sorted(answered))

    # --- being reached through relays ---------------------------------------------------------------------------

    def _keep_relays(self, nursery: trio.Nursery) -> None:
        now_s, neighbours = trio.current_time(), set(self._links.neighbours)
        self._not_before_s = {peer: at_s for peer, at_s in self._not_before_s.items() if at_s > now_s}
        for relay, asking in self._asking.items():
            if relay not in neighbours or self.reach != "private":
                asking.cancel()
        if self.reach == "private" and len(self._asking) < RELAYS_WANTED:
            for relay, address in self._candidates(RELAYS_WANTED - len(self._asking)).items():
                self._asking[relay] = trio.CancelScope()
                nursery.start_soon(self._rely_on, relay, address)

    def _candidates(self, count: int) -> dict[PeerId, str]:
        """Neighbours whom we have dialled on the internet, so others can: few, in different places."""
        chars_max = self._limits.address_chars_max
        dialled = {peer: self._transport.dialled(peer) for peer in self._links.neighbours}
        fit = [
            (peer, address)
            for peer, address in dialled.items()
            if address is not None
            and split_circuit(address) is None
            and can_be_dialled(circuit_address(address, peer), chars_max=chars_max)
            and is_routed(self._transport.host_of(peer) or "")
            and peer not in self._asking
            and peer not in self._not_before_s
        ]
        return most_diverse(fit, count)

    async def _rely_on(self, relay: PeerId, address: str) -> None:
        try:
            with self._asking[relay]:
                await self._transport.hold_reservation(relay, partial(self._held, relay, address))
        except TransportError as error:
            log.debug("no relay", peer=relay, error=error.what)
            self._not_before_s[relay] = trio.current_time() + DECLINED_S
        except MalformedMessage as error:
            self._ledger.note(relay, "malformed", error.what)
            self._not_before_s[relay] = trio.current_time() + DECLINED_S
        finally:
            del self._asking[relay]
            if self._relays.pop(relay, None) is not None:
                log.info("relay lost", peer=relay)
                self._tell()

    def _held(self, relay: PeerId, address: str) -> None:
        log.info("reachable through a relay", peer=relay)
        self._relays[relay] = circuit_address(address, relay)
        self._tell()

    # --- doing without relays -----------------------------------------------------------------------------------

    def _replace_circuits(self, nursery: trio.Nursery) -> bool:
        """Whoever is connected through a relay is dialled directly, from both ends: one of them may get through.

        Returns whether anybody is.
        """
        circuits = [peer for peer in self._links.neighbours if self._transport.relay_of(peer) is not None]
        for peer in circuits:
            if peer not in self._not_before_s:
                self._not_before_s[peer] = trio.current_time() + DECLINED_S
                nursery.start_soon(self._dial_directly, peer)
        return bool(circuits)

    async def _dial_directly(self, peer: PeerId) -> None:
        record = self._book.record(peer)
        try:
            await self._transport.connect(record or PeerRecord(peer, ()), direct=True)
        except TransportError as error:
            log.debug("only through a relay", peer=peer, error=error.what)
        else:
            log.info("connected directly, without the relay", peer=peer)
