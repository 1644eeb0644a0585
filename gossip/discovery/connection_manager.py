"""Staying connected: dial, greet, replace what is lost, let go of whom the ledger has banned.

Owns the set of greeted neighbours. Never judges a peer (``gossip.reputation``) and never picks an address
(``gossip.discovery.address_book``). Bootstrap peers are retried for ever, and otherwise like all others.

Every second, and whenever a connection comes or goes, the set of connections is compared with what is wanted:
``links_target`` neighbours, all of our run, none banned. Even a node with enough neighbours dials one more now and
then, anybody at all, so that two halves of a healed partition find each other again. Whoever is reached for that, for
an exchange or a merge stays connected too, until there are many: then those that have not been used for longest are let
go. Neither side dials the other as a link for some time then, or its place would be taken before a newcomer finds it.

Who dials us has chosen us, and may be many under one roof. So a third of ``links_target`` are links that we have
dialled ourselves, into different address ranges as far as members are known in several; the transport keeps room for
them (``Limits.peers_inbound_max``). Visits (``gossip.discovery.transient_connections``) are no links.

A node may rest, for as long as it likes: then it dials nobody, and whoever comes is told so and shown out.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Sequence

import structlog
import trio

from gossamer.common.errors import (
    CallRefused,
    MalformedMessage,
    PeerUnreachable,
    ProtocolUnsupported,
    SwarmKeyMismatch,
    TransportError,
)
from gossamer.gossip.address_ranges import most_diverse, range_of
from gossamer.gossip.discovery.address_book import AddressBook, AddressSource, keep_saved, parse_peer_address
from gossamer.gossip.discovery.handshake import Greeting, refusal_text
from gossamer.gossip.discovery.messages import Hello
from gossamer.gossip.discovery.transient_connections import Visits
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.register_table import NoticeTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import Message
from gossamer.p2p.peer_events import PeerEvents
from gossamer.p2p.transport import PeerDown, PeerEvent, PeerId, PeerRecord

LOOK_S = 1.0
CALM_LOOK_S = 10.0
"""Between two looks while no link is missing, new or one too many; whatever changes that ends the wait."""
DIALS_MAX = 8
"""Dials in flight at once."""
EXPLORE_S, EXPLORE_MANY_S = 20.0, 100.0
"""Between dials beyond ``links_target``, and with half of ``peers_max`` connected."""
HELLO_WAIT_S = 15.0
"""A connection that is not greeted by then is closed; a newcomer may be fetching the spec until then."""
RESTING_WAIT_S = 2.0
"""The same while this node rests: as long as a greeting takes to come and to be refused."""
PEERS_ASKED_AFTER_S = 0.5
"""Between greeting a peer and asking it for others."""
CROWDED_SHARE, ROOMY_SHARE = 0.75, 0.5
"""With more than the first share of ``peers_max`` connected, idle connections are closed down to the second."""
UNUSED_S = 5.0
"""Connections used more recently are kept: whoever has just connected is about to ask for something."""
MAKE_ROOM_S = 0.1
ANCHOR_AFTER_S = 600.0
"""A link that we have dialled and that has lasted for so long is one to begin the next life with."""
IS_IT_THERE = "Is it up, and is that its address? there: gossamer invite"
REFUSALS = ("wrong-run", "version", "banned", "resting")
"""Codes a greeting is refused with; what else a peer may write there does not become a counter's name."""

log = structlog.get_logger()


class Links:
    """Keeps this node connected to its swarm.

    ``bootstrap``: ``ADDRESS/p2p/PEER`` texts; raises AddressError for one that is not. ``spec``: the canonical
    bytes of the run spec. ``guests_max``: how many of other runs may visit at once.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        book: AddressBook,
        notices: NoticeTable,
        spec: bytes,
        agent: str,
        bootstrap: Sequence[str],
        guests_max: int = 0,
    ) -> None:
        self.visits = Visits(swarm.transport, guests_max=guests_max)
        self.relay_problem: Callable[[], str] = lambda: ""
        """Set by a daemon: what is wrong with its public relays, or empty."""
        self._swarm = swarm
        self._transport = swarm.transport
        self._book = book
        self._ledger = swarm.ledger
        self._notices = notices
        self._greeting = Greeting(swarm, notices=notices, spec=spec, agent=agent, greeted=self._welcome)
        self._limits = limits = swarm.limits
        self._rng = swarm.rng
        self._connected_s: dict[PeerId, float] = {}
        self._used_s: dict[PeerId, float] = {}
        """When a connected peer was last reached for."""
        self._greeted = PeerEvents(limits.peer_events_max)
        self._dialling: set[PeerId] = set()
        self._own_choices = -(-limits.links_target // 3)
        self._wake = trio.Event()
        self._last_refusal = ""
        for text in bootstrap:
            peer, address = parse_peer_address(text, chars_max=limits.address_chars_max)
            book.add(peer, [address], "bootstrap")
        swarm.reach, swarm.company = self.reach, self

    @property
    def neighbours(self) -> list[PeerId]:
        """Connected peers of our run, sorted."""
        return sorted(self.peers())

    def peers(self) -> frozenset[PeerId]:
        """The same as a set: as Company, links are those that have been greeted."""
        return self._greeted.connected & self._transport.peers()

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """A new subscription to neighbours coming and going."""
        return self._greeted.subscribe()

    @property
    def problem(self) -> str:
        """Why this node has no neighbours or only a poor connection to one; empty if all is well."""
        return self._ledger.resting or self._isolation_problem() or self.relay_problem()

    def _isolation_problem(self) -> str:
        """Why this node has no neighbours, with what is being tried; empty when it has some or expects none."""
        if self.neighbours:
            return ""
        if self._last_refusal:
            return self._last_refusal
        errors = [error for peer, error in self._book.failing() if not self._has_left(peer)]
        if not errors:
            return ""
        known = f", of {len(errors)} that are known" if len(errors) > 1 else ""
        return f"no other node is connected{known}: {errors[0]}"

    def _has_left(self, peer: PeerId) -> bool:
        return bool((beat := self._notices.body_of(peer, "heartbeat", Heartbeat)) and beat.leaving)

    async def run(self) -> None:
        """Serve greetings and keep the links until cancelled."""
        self._ledger.on_ban(lambda peer, problem: self._wake.set())
        self._notices.on_change(self._learn_addresses)
        self._greeting.serve()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_events, self._transport.peer_events())
            nursery.start_soon(self._keep, nursery)
            nursery.start_soon(self._explore)
            nursery.start_soon(keep_saved, self._book, self._lasting)

    async def reach(self, peer: PeerId) -> None:
        """Connect to ``peer`` if it is not connected. Raises PeerUnreachable.

        Waits while every connection there may be is in use.
        """
        if self._ledger.resting:
            raise PeerUnreachable("this node is in touch with nobody for now")
        self._used_s[peer] = trio.current_time()
        await self.visits.wait_over(peer)
        if peer in self._transport.peers():
            return
        record = self._book.record(peer)
        if record is None or self._ledger.banned(peer):
            raise PeerUnreachable(f"{peer} is {'banned' if record else 'at no known address'}")
        while len(self._transport.peers() | self._dialling) >= self._limits.peers_max - 1:
            await self._let_go(unused_s=0.0)
            await trio.sleep(MAKE_ROOM_S)
        await self._dial(record)
        if peer not in self._transport.peers():
            raise PeerUnreachable(f"{peer} did not answer at {', '.join(record.addresses)}")

    def try_soon(self, record: PeerRecord, source: AddressSource) -> None:
        """A hint from outside of the swarm: ``record`` may be a member, which a dial and a greeting will tell."""
        if self._book.add(record.peer, record.addresses, source):
            self._wake.set()

    # --- resting ----------------------------------------------------------------------------------------------

    def rest(self, why: str) -> None:
        """Dial nobody and greet nobody until ``resume``; ``why`` is for people.

        Who is linked stays so until ``part_with_all``, so that there is somebody to say goodbye to.
        """
        self._ledger.resting = why

    def resume(self) -> None:
        """Be linked again, as after a long sleep."""
        self._ledger.resting = ""
        self._wake.set()

    async def part_with_all(self, reason: str) -> None:
        """Close every connection in order."""
        async with trio.open_nursery() as nursery:
            for peer in sorted(self._transport.peers()):
                nursery.start_soon(self._transport.disconnect, peer, reason)

    # --- the set of links -------------------------------------------------------------------------------------

    async def _follow_events(self, events: trio.MemoryReceiveChannel[PeerEvent]) -> None:
        async for event in events:
            if isinstance(event, PeerDown):
                if event.peer in self._greeted.connected:
                    log.info("disconnected", peer=event.peer, reason=event.reason)
                    # With nobody else left there is no time to lose: it may only have been restarted.
                    if not event.broken and len(self._greeted.connected) > 1:
                        self._book.parted(event.peer, trio.current_time())
                self._forget(event.peer, event.reason, broken=event.broken)
            self._wake.set()

    def _forget(self, peer: PeerId, reason: str = "gone", *, broken: bool = False) -> None:
        self._connected_s.pop(peer, None)
        self._used_s.pop(peer, None)
        self._greeted.down(peer, reason, broken=broken)
        self.visits.left(peer)

    async def _keep(self, nursery: trio.Nursery) -> None:
        while True:
            self._wake = trio.Event()
            for peer in self._connected_s.keys() - self._transport.peers():
                self._forget(peer)
            await self._part_with_unwelcome()
            await self._let_go(unused_s=UNUSED_S)
            for peer in sorted(self._transport.peers() - self._connected_s.keys()):
                self._connected_s[peer] = trio.current_time()
                if not self.visits.is_host(peer) and not self._ledger.resting:
                    nursery.start_soon(self._greet, peer)
            peers = self._links()
            lacking = self._limits.links_target - len(peers | self._dialling)
            if lacking > 0:
                self._dial_some(nursery, lacking)
                settled = False
            else:
                settled = (
                    not self._choose_some(nursery)
                    and peers <= self._greeted.connected
                    and not self._crowded()
                )
            with trio.move_on_after(CALM_LOOK_S if settled else LOOK_S):
                await self._wake.wait()

    async def _explore(self) -> None:
        while True:
            # Never quite over: half of a divided swarm may be enough to fill every place with its own.
            many = len(self._transport.peers()) >= self._limits.peers_max // 2
            await trio.sleep((EXPLORE_MANY_S if many else EXPLORE_S) * self._rng.uniform(0.5, 1.5))
            peer = self._book.any_due(exclude=self._not_to_dial(), now_s=trio.current_time())
            if peer is not None:
                with contextlib.suppress(PeerUnreachable):
                    await self.reach(peer)

    def _dial_some(self, nursery: trio.Nursery, count: int, outside: Collection[str] = ()) -> bool:
        """Begin to dial up to ``count`` peers, at addresses ``outside`` of these ranges; whether there was any."""
        count = min(count, DIALS_MAX - len(self._dialling))
        if count <= 0:
            return False
        due = self._book.due(count, exclude=self._not_to_dial(), now_s=trio.current_time(), outside=outside)
        for record in due:
            self._dialling.add(record.peer)
            nursery.start_soon(self._dial, record)
        return bool(due)

    def _not_to_dial(self) -> Iterator[PeerId]:
        """Who is connected or about to be, and who is shunned: nobody ever fails to reach those, and whoever has failed
        least is dialled first."""
        yield from self._transport.peers()
        yield from self._dialling
        yield from (peer for peer in self._book.peers() if self._ledger.shuns(peer))

    def _choose_some(self, nursery: trio.Nursery) -> bool:
        """Try one more link of our own choice, if they are too few or lead into too few address ranges.

        Returns whether there is anybody to try: most of those who claim to be elsewhere may lie.
        """
        chosen = self._chosen()
        ranges = {range_of(address) for address in chosen.values()}
        if len(ranges) < self._own_choices and self._dial_some(nursery, 1, outside=ranges):
            return True
        return len(chosen) < self._own_choices and self._dial_some(nursery, 1)

    def _chosen(self) -> dict[PeerId, str]:
        """The peers that we have dialled, and where, those connected for longest first."""
        dialled = {peer: self._transport.dialled(peer) for peer in self._links()}
        chosen = {peer: address for peer, address in dialled.items() if address is not None}
        return {peer: chosen[peer] for peer in sorted(chosen, key=self._age_order)}

    def _links(self) -> set[PeerId]:
        """The connected peers, without those that are here, or we there, for a question or to relay only."""
        return self.visits.leave_out_strangers(self._greeted.connected)

    def _age_order(self, peer: PeerId) -> tuple[float, PeerId]:
        return self._connected_s.get(peer, trio.current_time()), peer

    async def _dial(self, record: PeerRecord) -> None:
        self._dialling.add(record.peer)
        try:
            await self._transport.connect(record)
        except TransportError as error:
            self._used_s.pop(record.peer, None)
            # What a closer kind of error says is enough.
            advice = f". {IS_IT_THERE}" if type(error) is PeerUnreachable else ""
            self._book.failed(record.peer, f"{error.what}{advice}", trio.current_time())
            if isinstance(error, SwarmKeyMismatch):
                self._last_refusal = error.what
        finally:
            self._dialling.discard(record.peer)

    async def _part_with_unwelcome(self) -> None:
        now_s = trio.current_time()
        wait_s = RESTING_WAIT_S if self._ledger.resting else HELLO_WAIT_S
        known = self._greeted.connected | self._transport.relays()
        for peer in sorted(self._transport.peers()):
            if self._ledger.banned(peer):
                await self._transport.disconnect(peer, f"banned: {self._ledger.last_problem(peer)}")
            elif peer not in known and now_s - self._connected_s.get(peer, now_s) > wait_s:
                self._miss_greeting(peer, now_s)
                await self._transport.disconnect(peer, "no greeting")

    def _miss_greeting(self, peer: PeerId, now_s: float) -> None:
        if (address := self._transport.dialled(peer)) is not None and not self.visits.is_host(peer):
            text = f"{peer} answers at {address}, but not as a Gossamer node that is up does"
            self._book.failed(peer, f"{text}. {IS_IT_THERE}", now_s)

    async def _let_go(self, *, unused_s: float) -> None:
        """In a crowd, close the connections that are idle and have not been used for longest."""
        if not self._crowded():
            return
        connected = len(self._transport.peers())
        keep = max(int(ROOMY_SHARE * self._limits.peers_max), self._limits.links_target)
        latest_s = trio.current_time() - unused_s
        needed = most_diverse(self._chosen().items(), self._own_choices)
        used_s = {peer: self._last_use_s(peer) for peer in self._transport.idle_peers() if peer not in needed}
        unused = sorted((peer for peer, at_s in used_s.items() if at_s <= latest_s), key=used_s.__getitem__)
        for peer in unused[: connected - keep]:
            await self._transport.disconnect(peer, "not needed for now")

    def _crowded(self) -> bool:
        return len(self._transport.peers()) > CROWDED_SHARE * self._limits.peers_max

    def _last_use_s(self, peer: PeerId) -> float:
        return max(self._used_s.get(peer, 0.0), self._connected_s.get(peer, trio.current_time()))

    # --- greeting ---------------------------------------------------------------------------------------------

    async def _greet(self, peer: PeerId) -> None:
        try:
            theirs = await self._greeting.greet(peer)
        except CallRefused as refused:
            if refused.code == "wrong-run" and self.visits.admit(peer):
                return
            self._last_refusal = refusal_text(peer, refused)
            await self._part(peer, refused.code if refused.code in REFUSALS else "refused", refused.what)
        except MalformedMessage as error:
            await self._part(peer, "malformed", error.what)
        except ProtocolUnsupported:
            # A newcomer still fetching the spec has nothing to greet with; it greets us, or leaves by HELLO_WAIT_S.
            log.debug("not greeted", peer=peer)
        except TransportError as error:
            self._book.failed(peer, error.what, trio.current_time())
            await self._transport.disconnect(peer, f"no greeting: {error.what}")
        else:
            self._welcome(peer, theirs)
            # Whoever came at the same time as we did is told to it meanwhile.
            await trio.sleep(PEERS_ASKED_AFTER_S)
            if len(self._transport.peers()) < self._limits.links_target:
                await self._greeting.ask_for_peers(peer)

    async def _part(self, peer: PeerId, reason: str, detail: str) -> None:
        self._ledger.note(peer, reason, detail)
        self._book.failed(peer, detail, trio.current_time(), for_long=reason in ("wrong-run", "resting"))
        await self._transport.disconnect(peer, detail)

    def _welcome(self, peer: PeerId, hello: Hello) -> None:
        self._book.greeted(peer, hello.addresses, reached_at=self._transport.dialled(peer))
        self._last_refusal = ""
        if self.visits.is_host(peer) or peer not in self._transport.peers():
            return  # Whoever has left already would be taken for connected for good.
        if peer not in self._greeted.connected:
            self._greeted.up(peer, outbound=self._transport.dialled(peer) is not None)
            log.info("connected", peer=peer, agent=hello.agent)

    # --- addresses --------------------------------------------------------------------------------------------

    def _learn_addresses(self, author: PeerId, kind: str, body: Message | None) -> None:
        if isinstance(body, Heartbeat) and self._book.add(author, body.addresses, "heartbeat"):
            self._wake.set()

    def _lasting(self) -> Iterator[tuple[PeerId, str]]:
        """The links that we have dialled and that have lasted, and where."""
        latest_s = trio.current_time() - ANCHOR_AFTER_S
        for peer, address in self._chosen().items():
            if peer in self._greeted.connected and self._connected_s.get(peer, math.inf) <= latest_s:
                yield peer, address
