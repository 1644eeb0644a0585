"""Keeps a member of a public run from training in vain.

Such a run may drop a branch, so a member waits:

* While it is *stale*: it was away, and the run may have gone on without it. It neither decides a merge nor counts as a
  follower of its branch, and so stale members move to the latest merge among them. That ends when it has the merge of
  a member that is not stale, when no known member is missing, or after a bounded wait for the missing ones.
* While it is *alone*, because it would take the only copy of its work with it. It still serves the last merge,
  but begins another only to stop, to finish or on request. The founder trains alone, or no run could begin.

Keepers never wait, and neither does a member whose user insists. A member that a steward has blocked always does.
"""

import contextlib
import math

import msgspec
import structlog
import trio

from gossamer.common.formatting import duration
from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.states import STALE
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.rules.credibility import known_members
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.home import run_files
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.rules.plans import rank_of
from gossamer.node.weights.pacing.schedule import NodeSchedule

TICK_S, SAVED_EVERY_S = 2.0, 120.0
ALONE_S = 20.0
"""A connection may be interrupted for this long before a volunteer counts as alone."""
AWAY_S, ALONE_S_MAX = 600.0, 12 * 3600.0
"""A volunteer is stale after ``AWAY_S`` off or asleep, or after ``ALONE_S_MAX`` alone and perhaps offline."""
FOUNDER_AWAY_S = 60.0
"""The founder does not wait while it is alone, so it is stale before the others can have gone on without it."""
SEARCH_PERIODS, SEARCH_S_MAX = 6, 180.0
"""How long stale members wait for the missing ones. Members that are online find each other in about a minute."""
QUEUED_S = 2.0
"""Heartbeats that arrive this soon after a sleep may have been sent before it."""
ADVICE = "It continues by itself. To train anyway, at the risk that the work is dropped: gossamer resume"

log = structlog.get_logger()


class Role(msgspec.Struct, frozen=True):
    is_founder: bool
    current_s: float | None = None
    """When this node was last running without being stale, on the wall clock."""


FILE = StoredFile(run_files.ROLE, Role, JSON)


class Volunteering:
    def __init__(self, node: Node[Mode], chain: MergeChain, rivals: Rivals, schedule: NodeSchedule) -> None:
        self._node = node
        self._contact = node.contact
        self._chain = chain
        self._rivals = rivals
        self._schedule = schedule
        self._applies = (
            node.spec.merge.newcomers == "earned" and node.options.trains and not node.spec.is_custom
        )
        self._search_s = min(SEARCH_PERIODS * node.spec.merge.period_s, SEARCH_S_MAX)
        self._is_founder = False
        self._current_s: float | None = None
        self._saved: Role | None = None
        self._accompanied_s = trio.current_time()
        self._returned_s = -math.inf
        """Earlier heartbeats are from before this node slept."""
        self._updated_s = node.runtime.wall_time_s()
        self._search_ends_s = math.inf

    async def restore(self) -> None:
        if self._applies:
            self._saved = await FILE.load(self._node.runtime.disk)
            role = self._saved or Role(is_founder=not self._node.options.has_joined)
            await self._save(role)
            self._is_founder, self._current_s = role.is_founder, role.current_s
            self._accompanied_s, self._updated_s = trio.current_time(), self._node.runtime.wall_time_s()

    async def persist(self) -> None:
        if self._applies:
            await self._save(Role(self._is_founder, self._current_s))

    def insist(self) -> bool:
        """Stop waiting until the next restart, and return whether this node was."""
        if was_waiting := self.is_stale or self._is_alone:
            self._applies = False
            self._node.publish_heartbeat()
        return was_waiting

    @property
    def is_stale(self) -> bool:
        is_moving = rank_of(self._node.spec) and self._chain.head_record is None  # So are all others.
        away_s = FOUNDER_AWAY_S if self._is_founder and not is_moving else AWAY_S
        was_away = self._current_s is None or self._node.runtime.wall_time_s() > self._current_s + away_s
        return self._applies and was_away and (not self._is_founder or self._contact.book.has_met_any())

    @property
    def _is_alone(self) -> bool:
        return self._applies and not self._is_founder and trio.current_time() > self._accompanied_s + ALONE_S

    @property
    def must_wait(self) -> bool:
        return self.is_stale or self._is_alone or self._contact.stewardship.is_blocked

    @property
    def problem(self) -> str:
        if self._contact.stewardship.is_blocked:
            return "a steward has blocked this node from the run, so it no longer trains. To leave: gossamer stop"
        if self._node.pause.is_active or self._schedule.is_final(self._chain.current_round.point):
            return ""
        if self.is_stale and trio.current_time() > self._search_ends_s - self._search_s + ALONE_S:
            return (
                f"this node was away, and looks for members with later merges for up to {duration(self._search_s)}."
                f" {ADVICE}"
            )
        if not self._is_alone or self._search_ends_s < math.inf:
            return ""
        if self.is_stale:
            return (
                f"this node waits for another member, because it may have missed the latest merge. {ADVICE}"
            )
        return (
            "this node waits for another member, because no other machine would keep its work. Leave it running, or the"
            f" latest merges may be lost. {ADVICE}"
        )

    async def run(self) -> None:
        reported = ""
        while self._applies:
            self.update()
            if (problem := self.problem) and problem != reported:
                log.warning("problem", text=problem)
            reported, saved_s = problem, self._saved.current_s if self._saved else None
            if self._current_s is not None and (saved_s is None or self._current_s > saved_s + SAVED_EVERY_S):
                await self.persist()
            await trio.sleep(TICK_S)

    def update(self) -> None:
        now_s, wall_s, was_stale = trio.current_time(), self._node.runtime.wall_time_s(), self.is_stale
        has_slept, self._updated_s = wall_s > self._updated_s + FOUNDER_AWAY_S, wall_s
        if has_slept:
            self._returned_s, self._search_ends_s = now_s + QUEUED_S, math.inf
        others = [each for each in self._contact.members.members(now_s) if each.state == "alive"]
        if was_stale:
            has_company = is_current = self._has_caught_up(self._met_since_return(others))
        else:
            has_company = any(each.heartbeat.state != STALE for each in others)
            is_current = has_company or self._is_founder or now_s < self._accompanied_s + ALONE_S_MAX
        if has_company:
            self._accompanied_s = now_s
        if is_current:
            self._current_s, self._search_ends_s = wall_s, math.inf
        if was_stale != self.is_stale or has_slept:
            self._node.publish_heartbeat()

    def _met_since_return(self, others: list[Member]) -> list[Member]:
        """Only a connection proves that a member is there, because the last heartbeats of dead ones are forwarded."""
        connected, awake_s = self._contact.connections.peers(), trio.current_time() - self._returned_s
        return [each for each in others if each.peer in connected and each.unheard_s <= awake_s]

    def _has_caught_up(self, others: list[Member]) -> bool:
        """Return whether this stale node has the latest merge that it can expect to find."""
        rivals = self._rivals.members()  # They may be waiting for this node to combine the branches.
        compared = [each for each in others if self._chain.holds(each.heartbeat.head) or each.peer in rivals]
        if any(each.heartbeat.state != STALE for each in compared):
            return True
        if others and compared == others and self._is_complete(others):
            return True
        knows_run = self._current_s is not None or self._chain.head_record is not None
        may_go_on = self._is_founder or (bool(others) and knows_run)
        now_s = trio.current_time()
        self._search_ends_s = min(self._search_ends_s, now_s + self._search_s) if may_go_on else math.inf
        return now_s >= self._search_ends_s

    def _is_complete(self, others: list[Member]) -> bool:
        """Return whether every member that the last merge knows is here, so that none can have gone on elsewhere."""
        head = self._chain.head_record
        present = {self._contact.local, *(each.peer for each in others)}
        return head is not None and present.issuperset(
            known_members(head.record).union(head.record.left_out or ())
        )

    async def _save(self, role: Role) -> None:
        if role != self._saved:
            self._saved = role
            with contextlib.suppress(OSError):  # Checkpoints report a full disk.
                await FILE.write(self._node.runtime.disk, role)
