"""The pace of a fixed schedule: every member takes part in a merge at each of the schedule's merge points."""

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.states import is_paused
from gossamer.gossip.merge.host import FullParticipation
from gossamer.gossip.merge.merger import Merger
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.pacing.arrivals import Arrivals
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S, AdoptedMerges
from gossamer.node.weights.pacing.pauses import counted_heartbeats, paused_members
from gossamer.node.weights.pacing.schedule import MemberProgress, MergeWatch, NodeSchedule, has_stragglers
from gossamer.node.weights.pacing.shares import SharePace
from gossamer.p2p.transport import PeerId

POLL_MEMBERS_MAX = 64
"""Above this many members, progress is polled less often, because their heartbeats are less frequent too."""


class FixedPace(FullParticipation):
    """Implements ``Pace``."""

    pauses_between_steps = False
    problem = ""

    def __init__(
        self, node: Node[Mode], trainer: TrainerHandle, schedule: NodeSchedule, arrivals: Arrivals
    ) -> None:
        self._arrivals = arrivals
        self._node = node
        self._trainer = trainer
        self._schedule = schedule
        self.use_plan()

    def use_plan(self) -> None:
        self.shares = SharePace(self._node.spec)
        self._watch = MergeWatch(self._schedule.merge_points, wait_s_max=self._node.spec.merge.wait_s_max)

    @property
    def alone_until_s(self) -> float | None:
        return self._watch.alone_until_s if self._schedule.step >= self._schedule.steps_total else None

    async def run(self, merger: Merger, merges: AdoptedMerges) -> None:
        started_s = trio.current_time()
        while True:
            point = self._schedule.points_passed
            members = self._progress()
            self._node.write_budget.note_speed(
                self._node.steps_per_s, step=self._schedule.step, steps=self._schedule.steps_total
            )
            others_known = len(self._node.contact.book) > 0 and not merger.others_have_left
            others_known &= not paused_members(self._node)  # This node is evidently not cut off.
            if self._watch.due(point, members, trio.current_time(), others_known=others_known):
                merger.due(self._watch.passed(point, members))
            elif merges.is_settled():
                unmerged_s = trio.current_time() - (merges.last_s or started_s)
                if self._watch.extra_due(point, members, unmerged_s):
                    merger.merge_now()
            pause_s = self._watch.pause_s(point, members) * max(1.0, len(members) / POLL_MEMBERS_MAX)
            with trio.move_on_after(pause_s):
                # When a merge ends, the next may already be due.
                await self._node.changed.wait()

    def is_near(self, point: int, proposer: PeerId) -> bool:
        return self._schedule.is_near(point, self._progress(without=proposer))

    def _progress(self, without: PeerId | None = None) -> list[MemberProgress]:
        """Return the progress of this node, followed by that of every other live member except ``without``.

        Paused members are left out. If that leaves none, ``without`` counts after all, or else this node. A member
        whose steps do not reach the model is never ahead of this node.
        """
        own = MemberProgress(self._trainer.step, self._schedule.steps_total, self._node.steps_per_s)
        others = {
            peer: _progress_now(beat, age_s)
            for peer, beat, age_s in counted_heartbeats(self._node)
            if not is_paused(beat)
        }
        for peer in filter(self._arrivals.is_missing, others):
            others[peer] = others[peer]._replace(step=min(others[peer].step, own.step))
        rest = [progress for peer, progress in others.items() if peer != without]
        return (rest or [*others.values()] or [own]) if self._node.is_resting else [own, *rest]

    def slowest_step_s(self) -> float:
        """Return the step time of the slowest training member, or 0 if none is known."""
        return max(
            (1 / member.steps_per_s for member in self._progress() if member.steps_per_s > 0), default=0.0
        )

    def keeps_training(self) -> bool:
        return has_stragglers(self._progress(), longer_s=IDLE_WAIT_S)

    async def before_slice(self, merger: Merger) -> None:
        self._trainer.stage = self._schedule.stage

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        return beat

    def usual_interval_s(self) -> float:
        return 0.0

    def short_decay_s(self) -> float:
        return 0.0

    def status(self) -> None:
        return None


def _progress_now(beat: Heartbeat, age_s: float) -> MemberProgress:
    """Extrapolate a member's progress from its heartbeat. Only the member itself can report its last step."""
    step = max(beat.step, min(beat.step + beat.steps_per_s * age_s, beat.steps_total - 1))
    return MemberProgress(step, beat.steps_total, beat.steps_per_s)
