"""How far this node and the other members have come in a run, as it has heard."""

from __future__ import annotations

from collections.abc import Callable

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.swarm import Swarm
from gossamer.node.weights.rounds import MemberProgress, Rounds
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import Learner


class SwarmProgress:
    """``steps_per_s()``: this node's speed. ``others_known()``: whether it has heard of any other member."""

    def __init__(
        self,
        swarm: Swarm,
        trainer: Learner,
        rounds: Rounds,
        *,
        steps_per_s: Callable[[], float],
        others_known: Callable[[], bool],
    ) -> None:
        self.others_known = others_known
        self._swarm = swarm
        self._trainer = trainer
        self._rounds = rounds
        self._steps_per_s = steps_per_s

    def of_alive(self, without: PeerId | None = None) -> list[MemberProgress]:
        """This node's, and that of every other member that is alive, but for one."""
        own = MemberProgress(self._trainer.step, self._rounds.steps_total, self._steps_per_s())
        heard = self._swarm.members.latest_heartbeats(trio.current_time())
        return [
            own,
            *(_progress_now(beat, said_ago_s) for peer, beat, said_ago_s in heard if peer != without),
        ]

    def slowest_step_s(self) -> float:
        """What a step takes the slowest member that learns; 0 while none is known to."""
        return max((1 / one.steps_per_s for one in self.of_alive() if one.steps_per_s > 0), default=0.0)

    def is_near(self, point: int, proposer: PeerId) -> bool:
        """Whether anybody but ``proposer`` has come near that scheduled merge."""
        return self._rounds.is_near(point, self.of_alive(without=proposer))


def _progress_now(beat: Heartbeat, said_ago_s: float) -> MemberProgress:
    """Where a member should be by now. That it has taken its last step is for itself to say."""
    step = max(beat.step, min(beat.step + beat.steps_per_s * said_ago_s, beat.steps_total - 1))
    return MemberProgress(step, beat.steps_total, beat.steps_per_s)
