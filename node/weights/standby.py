"""Avoids branches with the help of standby members: paused ones, and keepers (``--no-train``).

They follow the merges while others come and go, so members that never meet can still continue each other's work:

* After a start or a sleep, a node decides no merge until it has the latest one of a standby member.
* A sole voter lets a standby member store the results of a merge before it commits (``gossip.merge.paxos.proposer``).
* A node that stops waits until a standby member has the last merge on disk. Without one, any member will do.

Every wait is bounded, because a branch does less harm than a swarm that cannot merge.
"""

import contextlib

import msgspec
import structlog
import trio

from gossamer.common.formatting import duration
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import STALE
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.heartbeat_fields import Standby, is_keeper
from gossamer.node.status import Phase
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.successors import Successors
from gossamer.node.weights.pacing.schedule import NodeSchedule
from gossamer.node.weights.volunteering import Volunteering
from gossamer.p2p.transport import PeerId

TICK_S, DELIVERY_POLL_S = 2.0, 0.1
SLEEP_S = 15.0
"""If the wall clock advances this much between two ticks, the machine has slept."""
STALE_S = 2.0
"""Heartbeats that arrive this soon after a sleep may have been sent before it."""
CATCH_UP_S_MAX = 120.0
APART_S = 30.0
"""How long a node looks for the other members before it reports that it trains apart."""
REMEMBERED_MAX = 16
LAST_STEPS = "last steps"
APART = (
    "no other member is reachable, so this node trains apart and may lack their latest merges. To build on each"
    " other's work, stay online between shifts: gossamer run --hours 22:00-07:00    or, on a machine that is always"
    " on: gossamer join 'INVITE' --no-train"
)

log = structlog.get_logger()


class KnownMembers(msgspec.Struct, frozen=True):
    has_met_others: bool = False
    standby: tuple[PeerId, ...] = ()


FILE = StoredFile("standby.json", KnownMembers, JSON)


class StandbyMembers:
    """Implements ``gossip.merge.history.witnesses.Witnesses``."""

    def __init__(
        self,
        node: Node[Mode],
        chain: MergeChain,
        rivals: Rivals,
        schedule: NodeSchedule,
        progress: UnmergedProgress,
        volunteering: Volunteering,
    ) -> None:
        self._chain = chain
        self._rivals = rivals
        self._schedule = schedule
        self._progress = progress
        self._volunteering = volunteering
        self._node = node
        self._contact = node.contact
        self._saved = KnownMembers()
        self._has_met_others = False
        self._standby: set[PeerId] = set()
        self._ticked_s = self._node.runtime.wall_time_s()
        self._returned_s = trio.current_time()
        """When this node started or woke up."""
        self._is_current = self._has_company = False
        """Whether it has since caught up with a standby member, and seen any member."""
        self.problem = ""
        self.unshared = ""
        """Once this node has left a run with other members, describes the work that none of them is known to have."""

    async def restore(self) -> None:
        self._saved = await FILE.load(self._node.runtime.disk) or KnownMembers()
        others = self._chain.current_round.members - {self._contact.local}
        self._has_met_others = self._saved.has_met_others or bool(others)
        self._standby = set(self._saved.standby[:REMEMBERED_MAX])
        self._ticked_s, self._returned_s = self._node.runtime.wall_time_s(), trio.current_time()
        self._is_current = not self._standby

    def announcement(self, stored_merge: bytes) -> bytes:
        """Return the ``vector`` of this node's heartbeat."""
        if self._node.options.trains and not self._node.pause.is_active:
            return b""
        stored = self._chain.get(stored_merge)
        return Standby(not self._node.options.trains, stored.record.height if stored else 0).to_bytes()

    def on_heartbeat(self, author: PeerId, beat: Heartbeat) -> None:
        if author == self._contact.local:
            return
        self._has_company |= not self._has_met_others  # The first member to join has no merges to miss.
        self._has_met_others = True
        standby = Standby.read(beat)
        if standby and (standby.is_keeper or not beat.leaving):
            if author not in self._standby and len(self._standby) >= REMEMBERED_MAX:
                self._standby.remove(max(sorted(self._standby), key=self._contact.swarm.unheard_s))
            self._standby.add(author)
        elif author in self._standby and self._has_caught_up():
            self._standby.remove(author)

    async def run(self) -> None:
        while True:
            self._has_caught_up()
            self._report_if_apart()
            await self._save()
            await trio.sleep(TICK_S)

    async def _save(self) -> None:
        known = KnownMembers(self._has_met_others, tuple(sorted(self._standby)))
        if known != self._saved:
            with contextlib.suppress(
                OSError
            ):  # The next tick tries again, and checkpoints report a full disk.
                await FILE.write(self._node.runtime.disk, known)
                self._saved = known

    # --- returning --------------------------------------------------------------------------------------------

    def not_training(self) -> frozenset[PeerId]:
        return frozenset(self._standby)

    def witnesses(self) -> frozenset[PeerId]:
        return frozenset(filter(self._fresh_heartbeat, self._standby)) - self._rivals.members()

    def stale(self) -> frozenset[PeerId]:
        """A steward's head always counts, because its say protects the other stale members from a forged branch."""
        members = self._contact.members.members(trio.current_time())
        stale = frozenset(each.peer for each in members if each.heartbeat.state == STALE)
        return stale.difference(self._contact.stewardship.known.stewards)

    def is_stale(self) -> bool:
        return self._volunteering.is_stale

    def may_decide(self) -> bool:
        has_contributors = self._node.options.trains or not all(map(is_keeper, self._fresh_heartbeats()))
        return self._has_caught_up() and has_contributors and not self.is_stale()

    def awaits_company(self) -> bool:
        return self._volunteering.must_wait

    @property
    def awake_s(self) -> float:
        """The time since this node started or woke up."""
        self._notice_sleep()
        return trio.current_time() - self._returned_s

    def _has_caught_up(self) -> bool:
        self._notice_sleep()
        if not self._is_current:
            heads = [beat.head for beat in map(self._fresh_heartbeat, self._standby) if beat]
            is_overdue = trio.current_time() > self._returned_s + CATCH_UP_S_MAX
            # A rival branch is combined in a merge, so waiting would not help.
            has_forked = not self._standby.isdisjoint(self._rivals.members())
            self._is_current = (
                is_overdue or has_forked or (bool(heads) and all(map(self._chain.round_after, heads)))
            )
        return self._is_current

    def _notice_sleep(self) -> None:
        before_s, self._ticked_s = self._ticked_s, self._node.runtime.wall_time_s()
        if self._ticked_s - before_s > SLEEP_S:
            self._returned_s = trio.current_time() + STALE_S
            self._is_current, self._has_company = not self._standby, False

    def _fresh_heartbeat(self, peer: PeerId) -> Heartbeat | None:
        """Return the heartbeat of ``peer`` if it is alive and has been heard from since this node returned."""
        member = self._contact.members.get(peer, now_s := trio.current_time())
        if member is None or member.state != "alive" or self._contact.reputation.is_blocked(peer):
            return None
        return member.heartbeat if now_s - member.unheard_s >= self._returned_s else None

    def _fresh_heartbeats(self) -> list[Heartbeat]:
        return [beat for beat in map(self._fresh_heartbeat, self._contact.members.peers()) if beat]

    def _report_if_apart(self) -> None:
        self._has_company = self._has_company or bool(self._fresh_heartbeats())
        is_apart = self._has_met_others and trio.current_time() > self._returned_s + APART_S
        if self._has_company or self._schedule.is_final(self._chain.current_round.point):
            self.problem = ""
        elif is_apart and self._node.phase == Phase.TRAINING and not self.problem:
            self.problem = APART
            log.warning("problem", text=APART)

    # --- leaving ----------------------------------------------------------------------------------------------

    async def deliver_last_merge(self, timeout_s: float) -> None:
        """Keep serving until another member holds this node's last merge, none is left, or the time is up."""
        height = self._chain.current_round.head.height
        successors = Successors(self._node, self._chain, self._rivals)
        if self._is_awaited(height) or successors.are_waiting():
            log.info(
                "waiting for another member to store the last merge", at_most=duration(timeout_s), brief=True
            )
            with trio.move_on_after(timeout_s):
                while self._is_awaited(height):  # noqa: ASYNC110 - a member's silence has no event
                    await trio.sleep(DELIVERY_POLL_S)
                await successors.wait_served()
        if self._has_met_others:
            self.unshared = self._describe_unshared(height, is_served=successors.are_served())

    def _describe_unshared(self, height: int, *, is_served: bool) -> str:
        """A heartbeat shows only later that its author has the last merge."""
        head = self._chain.head_record
        is_own = head and {entry.peer for entry in head.record.contributors} == {self._contact.local}
        members = self._contact.members.members(trio.current_time())
        if is_own and not is_served and not any(self._holds(member.heartbeat, height) for member in members):
            return "latest merges"
        return (
            LAST_STEPS
            if self._progress.has_unmerged_steps
            and not self._schedule.is_final(self._chain.current_round.point)
            else ""
        )

    def _is_awaited(self, height: int) -> bool:
        """A keeper is preferred, because a paused member is more likely to be switched off."""
        beats = [beat for beat in map(self._fresh_heartbeat, self._standby) if beat]
        beats = list(filter(is_keeper, beats)) or beats
        return bool(height and beats) and not any(self._holds(beat, height) for beat in beats)

    def _holds(self, beat: Heartbeat, height: int) -> bool:
        standby = Standby.read(beat)
        is_on_chain = self._chain.get(beat.head) is not None
        return is_on_chain and (standby.stored_height if standby else beat.head_height) >= height
