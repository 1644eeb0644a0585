"""The decisions that one node knows: it learns them from any peer, stores them, and passes them on.

A node sends its decisions to each connected member, once per connection and again after every change. The reply holds
what the other side knows, so a steward need not stay online.
"""

import contextlib
import math
from collections.abc import Callable, Iterable
from dataclasses import replace

import trio
from msgspec import UNSET

from gossamer.common.errors import GossamerError, MalformedMessage
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.states import STUCK
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.stewards.decisions import Decisions, ForgedDecision
from gossamer.gossip.stewards.messages import (
    DECISIONS_PROTOCOL,
    Choice,
    Decision,
    KnownDecisions,
    LimitPace,
)
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

FILE = StoredFile("decisions", KnownDecisions, SEALED_CBOR)
POLL_S = 2.0
SEND_TIMEOUT_S = 1.0
"""How long a change waits for the neighbors before it takes effect here, which disconnects those that it blocks."""
DAY_S = 86_400


async def load_decisions(disk: Disk, none: Decisions) -> Decisions:
    """Return the stored decisions of the run for which ``none`` is the empty set."""
    stored = await FILE.load(disk, warning="the stored decisions of the stewards are damaged")
    return none.including(stored.decisions).with_plan(stored.plan or b"") if stored else none


def message_of(known: Decisions) -> KnownDecisions:
    run = known.run if known.first else UNSET
    return KnownDecisions(decisions=known.entries, run=run, plan=known.plan_bytes or UNSET)


def with_message(known: Decisions, message: KnownDecisions, signer: Signer) -> Decisions:
    """Add those decisions of a peer that concern the run of ``known``. Raises ForgedDecision."""
    if (message.run or known.first or known.run) != known.run:
        return known.verified(replace(known, entries=message.decisions).lasting, signer)
    return known.verified(message.decisions, signer).with_plan(message.plan or b"")


class Stewardship:
    """``known`` is the run's empty set of decisions. If nobody may sign any, this does nothing."""

    def __init__(
        self, swarm: Swarm, disk: Disk, known: Decisions, *, wall_time_s: Callable[[], float]
    ) -> None:
        self._swarm = swarm
        self._disk = disk
        self._wall_time_s = wall_time_s
        self.known = self.saved = self._announced = known
        self._learned_s: dict[Decision, float] = {}
        self._sent: dict[PeerId, Decisions] = {}
        self._saving = trio.Lock()
        self._nursery: trio.Nursery | None = None
        self._learned = ChangeNotifier()
        self.on_saved: Callable[[], None] = lambda: None
        self.on_plan: Callable[[], None] = lambda: None
        """Called as soon as another plan, or its spec, is known. It must not block."""
        self.on_change: Callable[[Decisions], None] = lambda before: None
        """Puts changed decisions into effect. It must not block."""

    @property
    def has_stewards(self) -> bool:
        return bool(self.known.named)

    @property
    def has_deciders(self) -> bool:
        return self.has_stewards or bool(self.known.founder)

    @property
    def is_steward(self) -> bool:
        return self._swarm.local in self.known.stewards

    @property
    def may_announce(self) -> bool:
        return self.is_steward or self._swarm.local == self.known.founder

    @property
    def is_blocked(self) -> bool:
        return self._swarm.local in self.known.blocked

    @property
    def is_rollback_supplied(self) -> bool:
        """True if the steward that has decided a rollback is alive and able to merge. It holds the weights."""
        rollback = self.known.rollback
        if rollback is None or rollback.decision.steward == self._swarm.local:
            return rollback is not None
        member = self._swarm.members.get(PeerId(rollback.decision.steward), trio.current_time())
        return member is not None and member.state == "alive" and member.heartbeat.state != STUCK

    # --- deciding and learning --------------------------------------------------------------------------------

    def decide(self, choice: Choice, plan: bytes = b"") -> None:
        """Sign a decision. This node must be entitled to it. ``plan`` is the spec that a ``UsePlan`` names."""
        assert self.may_announce
        self._adopt(self.known.deciding(choice, self._swarm.signer, self._wall_time_s()).with_plan(plan))

    def learn(self, decisions: Iterable[Decision]) -> None:
        """Add decisions from any source. Raises ForgedDecision."""
        self._adopt(self.known.verified(decisions, self._swarm.signer))

    def _adopt(self, known: Decisions) -> None:
        if known is not self.known:
            now_s, before = trio.current_time(), self.known
            self.known = known
            self._learned_s = {each: self._learned_s.get(each, now_s) for each in known.entries}
            self._learned.notify()
            if (known.plan, known.plan_bytes) != (before.plan, before.plan_bytes):
                self.on_plan()

    # --- the decisions that depend on the time ----------------------------------------------------------------

    def age_s(self, decision: Decision) -> float:
        """A decision is at least as old as it is known here, which corrects for a clock that is behind."""
        known_s = trio.current_time() - self._learned_s[decision]
        return max(known_s, self._wall_time_s() - decision.at_ms / 1000)

    def ends_in_s(self) -> float:
        """Return the time until the decided end: 0 once it is due, and infinity if there is none."""
        if (end := self.known.end) is None:
            return math.inf
        return max(0.0, (end.choice.in_ms or 0) / 1000 - self.age_s(end.decision))

    def point_max(self, points: int, ahead_s: float = 0.0) -> float:
        """Return the highest merge point that the run may have reached in ``ahead_s``. ``points`` is the last one."""
        left_s = self.ends_in_s() - ahead_s
        if not self.has_stewards or left_s <= 0:
            return math.inf
        if (limit := self.known.latest(LimitPace)) is None:
            return points
        age_s, first = self.age_s(limit.decision) + ahead_s, limit.choice.point
        by_speed = limit.choice.points_per_day * age_s / DAY_S
        by_deadline = (points - first) * age_s / (age_s + left_s)
        return min(points, first + max(by_speed, by_deadline))

    # --- storing and spreading --------------------------------------------------------------------------------

    async def load(self) -> None:
        if self.has_deciders:
            self._adopt(await load_decisions(self._disk, self.known))
            self.saved = self.known

    async def run(self) -> None:
        if not self.has_deciders:
            return
        self._swarm.serve(DECISIONS_PROTOCOL, KnownDecisions, self._answer)
        async with trio.open_nursery() as self._nursery:
            while True:
                known = self.known
                with contextlib.suppress(OSError):  # The next pass tries again.
                    await self.publish()
                with trio.move_on_after(POLL_S if self.known is known else 0):
                    await self._learned.wait()

    async def publish(self) -> None:
        """Notify the connected members, apply what has changed, and store it. Raises OSError if storing fails."""
        if self._nursery is not None:
            await self._send_to_all(self._nursery)
        if self.known is not self._announced:
            before, self._announced = self._announced, self.known
            self.on_change(before)
        async with self._saving:
            if (known := self.known) is not self.saved:
                await FILE.write(self._disk, message_of(known))
                self.saved = known
                self.on_saved()

    async def _send_to_all(self, nursery: trio.Nursery) -> None:
        """Peers of other runs may be connected too. A blocked member completes no handshake, but is told."""
        swarm = self._swarm
        connected = swarm.peer_set.peers() | swarm.transport.peers().intersection(swarm.members.peers())
        self._sent = {peer: sent for peer, sent in self._sent.items() if peer in connected}
        ends = []
        for peer in sorted(peer for peer in connected if self._sent.get(peer) is not self.known):
            self._sent[peer] = self.known
            ends.append(trio.Event())
            nursery.start_soon(self._send_to, peer, ends[-1])
        with trio.move_on_after(SEND_TIMEOUT_S):
            for end in ends:
                await end.wait()

    async def _send_to(self, peer: PeerId, end: trio.Event) -> None:
        await self.exchange(peer)
        end.set()

    async def exchange(self, peer: PeerId) -> None:
        """Send ``peer`` the known decisions, and learn its own."""
        try:
            reply = await self._swarm.call(peer, DECISIONS_PROTOCOL, self._message(), KnownDecisions)
        except MalformedMessage as error:
            self._swarm.report(peer, "malformed", error.what)
        except GossamerError:
            self._sent.pop(peer, None)
        else:
            self._learn_from(peer, reply)

    async def _answer(self, peer: PeerId, request: KnownDecisions) -> KnownDecisions:
        if not self._swarm.reputation.is_banned(peer):
            self._learn_from(peer, request)
        return self._message()

    def _message(self) -> KnownDecisions:
        return message_of(self.known)

    def _learn_from(self, peer: PeerId, message: KnownDecisions) -> None:
        try:
            self._adopt(with_message(self.known, message, self._swarm.signer))
        except ForgedDecision as error:
            self._swarm.report(peer, "signature", error.what)
