"""The pace of a fixed schedule: every member takes part in a merge at each of the schedule's merge points."""

from __future__ import annotations

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.host import FullParticipation
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S, AdoptedMerges
from gossamer.node.weights.pacing.schedule import MergeWatch, NodeSchedule, has_stragglers
from gossamer.node.weights.pacing.swarm_progress import SwarmProgress
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import Learner

POLL_MEMBERS_MAX = 64
"""Above this many members, progress is polled less often, because their heartbeats are less frequent too."""


class FixedPace(FullParticipation):
    """Implements ``Pace``."""

    pauses_between_steps = False

    def __init__(
        self, trainer: Learner, schedule: NodeSchedule, swarm: SwarmProgress, changed: ChangeNotifier
    ) -> None:
        self._trainer = trainer
        self._schedule = schedule
        self._swarm = swarm
        self._changed = changed
        self._watch = MergeWatch(schedule.merge_points, wait_s_max=trainer.spec.merge.wait_s_max)

    @property
    def alone_until_s(self) -> float | None:
        return self._watch.alone_until_s if self._schedule.step >= self._schedule.steps_total else None

    async def run(self, merger: Merger, merges: AdoptedMerges) -> None:
        started_s = trio.current_time()
        while True:
            point = self._schedule.points_passed
            members = self._swarm.of_alive()
            others_known = self._swarm.knows_peers() and not merger.others_have_left
            if self._watch.due(point, members, trio.current_time(), others_known=others_known):
                merger.due(self._watch.passed(point, members))
            elif merges.is_settled():
                unmerged_s = trio.current_time() - (merges.last_s or started_s)
                if self._watch.extra_due(point, members, unmerged_s):
                    merger.merge_now()
            pause_s = self._watch.pause_s(point, members) * max(1.0, len(members) / POLL_MEMBERS_MAX)
            with trio.move_on_after(pause_s):
                # When a merge ends, the next may already be due.
                await self._changed.wait()

    def is_near(self, point: int, proposer: PeerId) -> bool:
        return self._schedule.is_near(point, self._swarm.of_alive(without=proposer))

    def slowest_step_s(self) -> float:
        return self._swarm.slowest_step_s()

    def keeps_training(self) -> bool:
        return has_stragglers(self._swarm.of_alive(), longer_s=IDLE_WAIT_S)

    async def before_slice(self, merger: Merger) -> None:
        self._trainer.stage = self._schedule.stage

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        return beat

    def status(self) -> None:
        return None
