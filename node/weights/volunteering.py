"""Keeps a volunteer from training in vain.

A public run may drop a branch, and its founder trains whenever it is online. So a volunteer waits:

* While it is *alone*, because it would take the only copy of its work with it. It still serves the last merge,
  but begins another only to stop, to finish or on request.
* While it is *stale*: it was away, and has not yet met a member that is not stale. The run may have gone on without
  it, so it neither decides a merge nor counts as a follower of its branch.

The founder and keepers never wait, and neither does a volunteer whose user insists. A member that a steward has
blocked always does.
"""

from __future__ import annotations

import contextlib

import msgspec
import structlog
import trio

from gossamer.gossip.membership.states import STALE
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.pacing.schedule import NodeSchedule

TICK_S, SAVED_EVERY_S = 2.0, 120.0
ALONE_S = 20.0
"""A connection may be interrupted for this long before a volunteer counts as alone."""
AWAY_S, ALONE_S_MAX = 600.0, 12 * 3600.0
"""A volunteer is stale after ``AWAY_S`` off or asleep, or after ``ALONE_S_MAX`` alone and perhaps offline."""
ADVICE = "It continues by itself. To train anyway, at the risk that the work is dropped: gossamer resume"

log = structlog.get_logger()


class Role(msgspec.Struct, frozen=True):
    is_founder: bool
    current_s: float | None = None
    """When this node was last running without being stale, on the wall clock."""


FILE = StoredFile("volunteer.json", Role, JSON)


class Volunteering:
    def __init__(self, node: Node[Mode], chain: MergeChain, rivals: Rivals, schedule: NodeSchedule) -> None:
        self._node = node
        self._chain = chain
        self._rivals = rivals
        self._schedule = schedule
        self._applies = (
            node.spec.merge.newcomers == "earned" and node.options.trains and not node.spec.is_custom
        )
        self._current_s: float | None = None
        self._saved: Role | None = None
        self._accompanied_s = trio.current_time()

    async def restore(self) -> None:
        if self._applies:
            self._saved = await FILE.load(self._node.runtime.disk)
            role = self._saved or Role(is_founder=not self._node.options.has_joined)
            await self._save(role)
            self._applies, self._current_s = not role.is_founder, role.current_s
            self._accompanied_s = trio.current_time()

    def insist(self) -> bool:
        """Stop waiting until the next restart, and return whether this node was."""
        if was_waiting := self.is_stale or self._is_alone:
            self._applies = False
            self._node.publish_heartbeat()
        return was_waiting

    @property
    def is_stale(self) -> bool:
        return self._applies and (
            self._current_s is None or self._node.runtime.wall_time_s() > self._current_s + AWAY_S
        )

    @property
    def _is_alone(self) -> bool:
        return self._applies and trio.current_time() > self._accompanied_s + ALONE_S

    @property
    def must_wait(self) -> bool:
        return self.is_stale or self._is_alone or self._node.contact.stewardship.is_blocked

    @property
    def problem(self) -> str:
        if self._node.contact.stewardship.is_blocked:
            return "a steward has blocked this node from the run, so it no longer trains. To leave: gossamer stop"
        if (
            not self._is_alone
            or self._node.pause.is_active
            or self._schedule.is_final(self._chain.current_round.point)
        ):
            return ""
        if self.is_stale:
            return (
                f"this node waits for a member that has the latest merge, which it may have missed. {ADVICE}"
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
                await self._save(Role(is_founder=False, current_s=self._current_s))
            await trio.sleep(TICK_S)

    def update(self) -> None:
        now_s, was_stale = trio.current_time(), self.is_stale
        members = self._node.contact.members.members(now_s)
        current = [each for each in members if each.state == "alive" and each.heartbeat.state != STALE]
        rivals = self._rivals.members()  # They may be waiting for this node to combine the branches.
        has_company = any(
            not was_stale or self._chain.holds(each.heartbeat.head) or each.peer in rivals for each in current
        )
        if has_company:
            self._accompanied_s = now_s
        if has_company or (not was_stale and now_s < self._accompanied_s + ALONE_S_MAX):
            self._current_s = self._node.runtime.wall_time_s()
        if was_stale != self.is_stale:
            self._node.publish_heartbeat()

    async def _save(self, role: Role) -> None:
        if role != self._saved:
            self._saved = role
            with contextlib.suppress(OSError):  # Checkpoints report a full disk.
                await FILE.write(self._node.runtime.disk, role)
