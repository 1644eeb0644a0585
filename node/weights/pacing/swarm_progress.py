"""The training progress of this node and, from their heartbeats, of the other members."""

from __future__ import annotations

from collections.abc import Callable

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.node.contact import Contact
from gossamer.node.weights.pacing.schedule import MemberProgress, NodeSchedule
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import Learner


class SwarmProgress:
    def __init__(
        self, contact: Contact, trainer: Learner, schedule: NodeSchedule, *, steps_per_s: Callable[[], float]
    ) -> None:
        self._contact = contact
        self._trainer = trainer
        self._schedule = schedule
        self._steps_per_s = steps_per_s

    def of_alive(self, without: PeerId | None = None) -> list[MemberProgress]:
        """Return the progress of this node, followed by that of every other live member except ``without``."""
        own = MemberProgress(self._trainer.step, self._schedule.steps_total, self._steps_per_s())
        heartbeats = self._contact.members.latest_heartbeats(trio.current_time())
        return [
            own,
            *(_progress_now(beat, age_s) for peer, beat, age_s in heartbeats if peer != without),
        ]

    def knows_peers(self) -> bool:
        return len(self._contact.book) > 0

    def slowest_step_s(self) -> float:
        """Return the step time of the slowest training member, or 0 if none is known."""
        return max(
            (1 / member.steps_per_s for member in self.of_alive() if member.steps_per_s > 0), default=0.0
        )


def _progress_now(beat: Heartbeat, age_s: float) -> MemberProgress:
    """Extrapolate a member's progress from its heartbeat. Only the member itself can report its last step."""
    step = max(beat.step, min(beat.step + beat.steps_per_s * age_s, beat.steps_total - 1))
    return MemberProgress(step, beat.steps_total, beat.steps_per_s)
