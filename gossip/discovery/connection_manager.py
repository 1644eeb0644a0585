"""Keep a node connected to its swarm: dial peers, run the handshake, and drop banned or surplus connections.

The manager aims for ``links_target`` neighbours. Even with enough of them it occasionally dials a random
peer, so that the two sides of a healed network partition find each other again. Extra connections stay open
until the node has too many, and the least recently used ones are then closed. Both sides wait before
redialling, which leaves the free slot to a newcomer.

Inbound peers may all belong to one attacker. To resist an eclipse, a third of ``links_target`` are outbound
connections, into different address ranges if possible. Transient connections do not count as neighbours.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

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
from gossamer.gossip.discovery.address_book import (
    AddressBook,
    AddressSource,
    parse_peer_address,
    save_periodically,
)
from gossamer.gossip.discovery.detours import Detours
from gossamer.gossip.discovery.handshake import HelloHandshake, refusal_text
from gossamer.gossip.discovery.messages import OTHER_PLAN, Hello
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.p2p.peer_events import PeerEvents
from gossamer.p2p.transport import PeerDown, PeerEvent, PeerId, PeerInfo

CHECK_S = 1.0
IDLE_CHECK_S = 10.0
"""The check interval while the set of connections is as wanted. Any change triggers a check immediately."""
DIALS_MAX = 8
EXPLORE_S, EXPLORE_MANY_S = 20.0, 100.0
"""The interval between exploratory dials. The second value applies once half of ``peers_max`` are connected."""
REDIAL_S, REDIALS_MAX = 10.0, 4
"""Missing members are dialled at this pace even if the node has enough neighbours."""
HELLO_WAIT_S = 15.0
"""A connection without a handshake is closed after this long. Until then, a newcomer may be fetching the spec."""
PAUSED_HELLO_WAIT_S = 2.0
"""The same timeout while this node is paused, or for a blocked peer: long enough to receive and refuse a hello."""
PEER_EXCHANGE_DELAY_S = 0.5
HIGH_WATER_SHARE, LOW_WATER_SHARE = 0.75, 0.5
"""Above the first share of ``peers_max``, idle connections are closed until only the second share remains."""
UNUSED_S = 5.0
"""Connections used within this time are kept, because a peer that has just connected is about to send a request."""
CAPACITY_POLL_S = 0.1
DETOUR_AFTER_S = 1.0
"""A dial that takes longer races against a detour, because one without a path ends only at its timeout."""
RECONNECT_PEER_AFTER_S = 600.0
"""An outbound neighbour becomes a candidate reconnect peer after being connected for this long."""
UNREACHABLE_ADVICE = "Check that it is running and has that address; there: gossamer invite"
OFFLINE_ADVICE = "It may be switched off; this node keeps trying"
REFUSALS = ("wrong-run", "version", "banned", "resting", "full")
"""The known handshake refusal codes. Others are counted as "refused", so that peers cannot create counter names."""

log = structlog.get_logger()


class _Attempt:
    """One attempt to reach a peer, on behalf of all tasks that want it meanwhile."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.is_complete = False


class ConnectionManager:
    """The connections of a node to its swarm.

    ``bootstrap`` lists ``ADDRESS/p2p/PEER`` strings; an invalid one raises AddressError. ``spec`` is the
    canonically encoded run spec, and ``first_spec`` that of the first run if the plan has changed.
    ``inbound_transient_max`` limits how many peers of other runs may be
    connected, and ``capacity`` the live members.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        book: AddressBook,
        registers: RegisterTable,
        spec: bytes,
        agent: str,
        bootstrap: Sequence[str],
        inbound_transient_max: int = 0,
        capacity: int | None = None,
        first_spec: bytes = b"",
        on_other_plan: Callable[[PeerId], Awaitable[None]] | None = None,
    ) -> None:
        self.transient = TransientConnections(swarm.transport, inbound_max=inbound_transient_max)
        self.relay_problem: Callable[[], str] = lambda: ""
        """Set by the daemon. Returns a description of any problem with its public relays, or an empty string."""
        self._swarm = swarm
        self._on_other_plan = on_other_plan
        self._transport = swarm.transport
        self._book = book
        self._reputation = swarm.reputation
        self._registers = registers
        self._handshake = HelloHandshake(
            swarm,
            registers=registers,
            spec=spec,
            first_spec=first_spec,
            agent=agent,
            capacity=capacity or swarm.limits.members_max,
            on_hello=self._on_handshake,
        )
        self._limits = limits = swarm.limits
        self._rng = swarm.rng
        self._connected_s: dict[PeerId, float] = {}
        self._used_s: dict[PeerId, float] = {}
        self._neighbour_events = PeerEvents(limits.peer_events_max)
        self._dialling: set[PeerId] = set()
        self._attempts: dict[PeerId, _Attempt] = {}
        self._outbound_target = -(-limits.links_target // 3)
        self._wake = trio.Event()
        self._last_refusal = ""
        self.awaits_room = False
        """True if the swarm has refused this node because it is full, and no member has accepted it since."""
        for text in bootstrap:
            peer, address = parse_peer_address(text, chars_max=limits.address_chars_max)
            book.add(peer, [address], "bootstrap")
        self._detours = Detours(swarm, self.peers)
        swarm.reach, swarm.reroute, swarm.peer_set = self.reach, self._detours.avoid_current, self

    @property
    def neighbours(self) -> list[PeerId]:
        return sorted(self.peers())

    def peers(self) -> frozenset[PeerId]:
        """Return the connected peers that have completed the handshake."""
        return self._neighbour_events.connected & self._transport.peers()

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._neighbour_events.subscribe()

    def is_searching(self) -> bool:
        """Return whether this node is alone, or in a small group that has lost a member which may have moved."""
        count = len(self.peers())
        return not count or (
            count < self._limits.links_target and any(map(self._book.has_met, self._missing()))
        )

    @property
    def problem(self) -> str:
        """The reason why this node has no neighbours or only a poor connection to one, or empty if all is well."""
        return self._reputation.pause_reason or self._isolation_problem() or self.relay_problem()

    def _isolation_problem(self) -> str:
        if self.neighbours:
            return ""
        if self._last_refusal:
            return self._last_refusal
        errors = [error for peer, error in self._book.failing() if not self._has_left(peer)]
        if not errors:
            return ""
        known = f" ({len(errors)} are known)" if len(errors) > 1 else ""
        return f"no other node is connected{known}: {errors[0]}"

    def _has_left(self, peer: PeerId) -> bool:
        return bool(
            (heartbeat := self._registers.body_of(peer, "heartbeat", Heartbeat)) and heartbeat.leaving
        )

    async def run(self) -> None:
        self._reputation.on_ban(lambda peer, problem: self._wake.set())
        self._registers.on_change(self._learn_addresses)
        self._handshake.serve()
        self._detours.allow()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_events, self._transport.peer_events())
            nursery.start_soon(self._maintain, nursery)
            nursery.start_soon(self._explore)
            nursery.start_soon(self._redial_missing)
            nursery.start_soon(save_periodically, self._book, self._stable_peers)

    async def reach(self, peer: PeerId) -> None:
        """Connect to ``peer`` if necessary, directly or through a neighbour. Raises PeerUnreachable."""
        await self._connect(peer, self._share_attempt)
        await self._detours.improve(peer)

    async def _connect(self, peer: PeerId, dial: Callable[[PeerInfo], Awaitable[None]]) -> None:
        """Connect to ``peer`` if necessary, waiting while all connections are in use. Raises PeerUnreachable."""
        if self._reputation.pause_reason:
            raise PeerUnreachable("this node has paused its network traffic")
        self._used_s[peer] = trio.current_time()
        await self.transient.wait_closed(peer)
        if peer in self._transport.peers():
            return
        if self._reputation.is_banned(peer):
            raise PeerUnreachable(f"{peer} is banned")
        info = self._book.get(peer) or PeerInfo(peer, ())
        while len(self._transport.peers() | self._dialling) >= self._limits.peers_max - 1:
            await self._close_idle(unused_s=0.0)
            await trio.sleep(CAPACITY_POLL_S)
        await dial(info)
        if peer not in self._transport.peers():
            where = ", ".join(info.addresses)
            raise PeerUnreachable(
                f"{peer} did not answer at {where}" if where else f"{peer} is at no known address"
            )

    async def _share_attempt(self, info: PeerInfo) -> None:
        """A merge reaches a peer once for each partition. Separate attempts would each lengthen its backoff."""
        while (running := self._attempts.get(info.peer)) is not None:
            await running.ended.wait()
            if running.is_complete:  # Otherwise its task was cancelled, and another takes over.
                return
        attempt = self._attempts[info.peer] = _Attempt()
        try:
            await self._dial_or_detour(info)
            attempt.is_complete = True
        finally:
            del self._attempts[info.peer]
            attempt.ended.set()

    async def _dial_or_detour(self, info: PeerInfo) -> None:
        has_failed = trio.Event()

        async def detour() -> None:
            with trio.move_on_after(DETOUR_AFTER_S):
                await has_failed.wait()
            await self._detours.connect(info.peer)
            if info.peer in self._transport.peers():
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(detour)
            if info.addresses:
                await self._dial(info)
            if info.peer in self._transport.peers():
                nursery.cancel_scope.cancel()
            has_failed.set()

    def add_hint(self, info: PeerInfo, source: AddressSource) -> None:
        """Add a possible member from an external source to the address book. A dial and a handshake will verify it."""
        if self._book.add(info.peer, info.addresses, source):
            self._wake.set()

    def pause(self, why: str) -> None:
        """Stop dialling and handshaking until ``resume``. ``why`` is shown to the user.

        Existing connections stay open until ``disconnect_all``, so that the node can announce its departure.
        """
        self._reputation.pause_reason = why

    def resume(self) -> None:
        self._reputation.pause_reason = ""
        self._wake.set()

    async def disconnect_all(self, reason: str) -> None:
        async with trio.open_nursery() as nursery:
            for peer in sorted(self._transport.peers()):
                nursery.start_soon(self._transport.disconnect, peer, reason)

    # --- maintaining connections ------------------------------------------------------------------------------

    async def _follow_events(self, events: trio.MemoryReceiveChannel[PeerEvent]) -> None:
        async for event in events:
            if isinstance(event, PeerDown):
                if event.peer in self._neighbour_events.connected:
                    log.info("disconnected", peer=event.peer, reason=event.reason)
                    # If this was the last neighbour, redial without delay: it may only have restarted.
                    if not event.broken and len(self._neighbour_events.connected) > 1:
                        self._book.record_disconnect(event.peer, trio.current_time())
                self._forget(event.peer, event.reason, broken=event.broken)
            self._wake.set()

    def _forget(self, peer: PeerId, reason: str = "gone", *, broken: bool = False) -> None:
        self._connected_s.pop(peer, None)
        self._used_s.pop(peer, None)
        self._neighbour_events.down(peer, reason, broken=broken)
        self.transient.forget(peer)

    async def _maintain(self, nursery: trio.Nursery) -> None:
        while True:
            self._wake = trio.Event()
            for peer in self._connected_s.keys() - self._transport.peers():
                self._forget(peer)
            await self._disconnect_unwanted()
            await self._close_idle(unused_s=UNUSED_S)
            for peer in sorted(self._transport.peers() - self._connected_s.keys()):
                self._connected_s[peer] = trio.current_time()
                if not self.transient.is_outbound(peer) and not self._reputation.pause_reason:
                    nursery.start_soon(self._run_handshake, peer)
            peers = self._persistent_peers()
            missing = self._limits.links_target - len(peers | self._dialling)
            if missing > 0:
                self._dial_some(nursery, missing)
                settled = False
            else:
                settled = (
                    not self._diversify_outbound(nursery)
                    and peers <= self._neighbour_events.connected
                    and not self._is_crowded()
                )
            with trio.move_on_after(IDLE_CHECK_S if settled else CHECK_S):
                await self._wake.wait()

    async def _explore(self) -> None:
        while True:
            # Never stop exploring: one side of a network partition may be large enough to fill every connection.
            many = len(self._transport.peers()) >= self._limits.peers_max // 2
            await trio.sleep((EXPLORE_MANY_S if many else EXPLORE_S) * self._rng.uniform(0.5, 1.5))
            peer = self._book.any_due(exclude=self._not_to_dial(), now_s=trio.current_time())
            if peer is not None:
                await self._try_to_connect(peer)

    async def _redial_missing(self) -> None:
        while True:
            async with trio.open_nursery() as nursery:
                if missing := self._missing():
                    due = self._book.overdue(missing.difference(self._not_to_dial()), trio.current_time())
                    for peer in due[:REDIALS_MAX]:
                        nursery.start_soon(self._try_to_connect, peer)
                await trio.sleep(REDIAL_S)

    def _missing(self) -> set[PeerId]:
        """Return the peers that can be neither dialled nor heard through others."""
        missing = set(self._book.missing())
        return missing and missing.difference(self._swarm.members.alive(trio.current_time()))

    async def _try_to_connect(self, peer: PeerId) -> None:
        with contextlib.suppress(PeerUnreachable):
            await self._connect(peer, self._dial)

    def _dial_some(self, nursery: trio.Nursery, count: int, outside: Collection[str] = ()) -> bool:
        count = min(count, DIALS_MAX - len(self._dialling))
        if count <= 0:
            return False
        due = self._book.due(count, exclude=self._not_to_dial(), now_s=trio.current_time(), outside=outside)
        for info in due:
            self._dialling.add(info.peer)
            nursery.start_soon(self._dial, info)
        return bool(due)

    def _not_to_dial(self) -> Iterator[PeerId]:
        """Blocked peers are included because they never fail a dial, so the book would always offer them first."""
        yield from self._transport.peers()
        yield from self._dialling
        yield from (peer for peer in self._book.peers() if self._reputation.is_blocked(peer))

    def _diversify_outbound(self, nursery: trio.Nursery) -> bool:
        """Dial one more peer if the outbound connections are too few or cover too few address ranges.

        Return whether a dial was started. Many attempts may be needed, because peers can lie about their ranges.
        """
        outbound = self._outbound_peers()
        ranges = {range_of(address) for address in outbound.values()}
        if len(ranges) < self._outbound_target and self._dial_some(nursery, 1, outside=ranges):
            return True
        return len(outbound) < self._outbound_target and self._dial_some(nursery, 1)

    def _outbound_peers(self) -> dict[PeerId, str]:
        """Return the dialled address of each outbound peer, oldest connection first."""
        dialled = {peer: self._transport.dialled(peer) for peer in self._persistent_peers()}
        outbound = {peer: address for peer, address in dialled.items() if address is not None}
        by_age = sorted(outbound, key=lambda peer: (self._connected_s.get(peer, trio.current_time()), peer))
        return {peer: outbound[peer] for peer in by_age}

    def _persistent_peers(self) -> set[PeerId]:
        return self.transient.persistent_peers(self._neighbour_events.connected)

    async def _dial(self, info: PeerInfo) -> None:
        self._dialling.add(info.peer)
        try:
            await self._transport.connect(info)
        except TransportError as error:
            self._used_s.pop(info.peer, None)
            is_member = self._registers.body_of(info.peer, "heartbeat", Heartbeat) is not None
            usual = f". {OFFLINE_ADVICE if is_member else UNREACHABLE_ADVICE}"
            advice = usual if type(error) is PeerUnreachable else ""  # Other errors already say what to do.
            self._book.failed(info.peer, f"{error.what}{advice}", trio.current_time())
            if isinstance(error, SwarmKeyMismatch) and not self._has_left(info.peer):
                self._last_refusal = error.what
        finally:
            self._dialling.discard(info.peer)

    async def _disconnect_unwanted(self) -> None:
        now_s = trio.current_time()
        wait_s = PAUSED_HELLO_WAIT_S if self._reputation.pause_reason else HELLO_WAIT_S
        known = self._neighbour_events.connected | self._transport.relays()
        for peer in sorted(self._transport.peers()):
            if (
                self._reputation.is_expelled(peer)
                and now_s - self._connected_s.get(peer, now_s) <= PAUSED_HELLO_WAIT_S
            ):
                continue  # The refusal of its handshake tells it that it is blocked.
            if self._reputation.is_banned(peer):
                await self._transport.disconnect(peer, f"banned: {self._reputation.last_problem(peer)}")
            elif peer not in known and now_s - self._connected_s.get(peer, now_s) > wait_s:
                if (address := self._transport.dialled(peer)) and not self.transient.is_outbound(peer):
                    text = f"{peer} answers at {address}, but did not complete the Gossamer handshake"
                    self._book.failed(peer, f"{text}. {UNREACHABLE_ADVICE}", now_s)
                await self._transport.disconnect(peer, "no handshake")

    async def _close_idle(self, *, unused_s: float) -> None:
        """If there are too many connections, close the least recently used idle ones."""
        if not self._is_crowded():
            return
        connected = len(self._transport.peers())
        keep = max(int(LOW_WATER_SHARE * self._limits.peers_max), self._limits.links_target)
        latest_s = trio.current_time() - unused_s
        needed = most_diverse(self._outbound_peers().items(), self._outbound_target)
        used_s = {peer: self._last_use_s(peer) for peer in self._transport.idle_peers() if peer not in needed}
        unused = sorted((peer for peer, at_s in used_s.items() if at_s <= latest_s), key=used_s.__getitem__)
        for peer in unused[: connected - keep]:
            await self._transport.disconnect(peer, "not needed for now")

    def _is_crowded(self) -> bool:
        return len(self._transport.peers()) > HIGH_WATER_SHARE * self._limits.peers_max

    def _last_use_s(self, peer: PeerId) -> float:
        return max(self._used_s.get(peer, 0.0), self._connected_s.get(peer, trio.current_time()))

    # --- handshake --------------------------------------------------------------------------------------------

    async def _run_handshake(self, peer: PeerId) -> None:
        is_outbound = self._transport.dialled(peer) is not None
        if self._reputation.is_expelled(peer) or not (is_outbound or self._handshake.has_room_for(peer)):
            return  # Its own hello is refused. Ours would succeed, and end its backoff.
        try:
            hello = await self._handshake.send_hello(peer)
        except CallRefused as refused:
            if refused.code == "wrong-run" and self.transient.admit(peer):
                return
            if refused.code == OTHER_PLAN and self._on_other_plan:
                await self._on_other_plan(peer)
                self._book.record_disconnect(peer, trio.current_time())
                await self._transport.disconnect(peer, refused.what)
                return
            self._last_refusal = refusal_text(peer, refused, self._handshake.hello().agent)
            self.awaits_room |= refused.code == "full" and is_outbound and not self.neighbours
            await self._reject(peer, refused.code if refused.code in REFUSALS else "refused", refused.what)
        except MalformedMessage as error:
            await self._reject(peer, "malformed", error.what)
        except ProtocolUnsupported:
            # A newcomer that is still fetching the spec cannot answer yet. It sends its hello later or times out.
            log.debug("handshake not supported yet", peer=peer)
        except TransportError as error:
            self._book.failed(peer, error.what, trio.current_time())
            await self._transport.disconnect(peer, f"no handshake: {error.what}")
        else:
            self._on_handshake(peer, hello)
            # Give the peer time to learn of other nodes that joined at the same time as this one.
            await trio.sleep(PEER_EXCHANGE_DELAY_S)
            if len(self._transport.peers()) < self._limits.links_target:
                await self._handshake.ask_for_peers(peer)

    async def _reject(self, peer: PeerId, reason: str, detail: str) -> None:
        self._reputation.penalize(peer, reason, detail)
        self._book.failed(
            peer, detail, trio.current_time(), long_backoff=reason in ("wrong-run", "resting", "full")
        )
        await self._transport.disconnect(peer, detail)

    def _on_handshake(self, peer: PeerId, hello: Hello) -> None:
        self._book.record_handshake(peer, hello.addresses, reached_at=self._transport.dialled(peer))
        self._last_refusal, self.awaits_room = "", False
        if self.transient.is_outbound(peer) or peer not in self._transport.peers():
            return  # A peer that has already disconnected would otherwise be listed as connected forever.
        if peer not in self._neighbour_events.connected:
            self._neighbour_events.up(peer, outbound=self._transport.dialled(peer) is not None)
            log.info("connected", peer=peer, agent=hello.agent)

    def _learn_addresses(self, author: PeerId, kind: str, body: GossipMessage | None) -> None:
        if isinstance(body, Heartbeat) and self._book.add(author, body.addresses, "heartbeat"):
            self._wake.set()

    def _stable_peers(self) -> Iterator[tuple[PeerId, str]]:
        latest_s = trio.current_time() - RECONNECT_PEER_AFTER_S
        for peer, address in self._outbound_peers().items():
            if peer in self._neighbour_events.connected and self._connected_s.get(peer, math.inf) <= latest_s:
                yield peer, address
