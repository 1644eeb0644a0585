"""The pace of a run that users' programs train: the adaptive pace, among the members that are taking steps.

A member whose program has ended, or has none, is *idle*, and says so in its heartbeat. One whose
program is busy with something else, such as validation, reports a speed of 0. Both vote on merges and adopt them,
but contribute only when they have been asked to merge their remaining steps.
"""

import math

import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.membership.messages import Heartbeat, ProgramData
from gossamer.gossip.merge.merger import Merger
from gossamer.node.trainer.program_handle import ProgramHandle
from gossamer.node.weights.pacing.adaptive import AdaptivePace
from gossamer.node.weights.pacing.intervals import MemberPace, SwarmPace
from gossamer.node.weights.pacing.pace import AdoptedMerges
from gossamer.p2p.transport import PeerId


class OpenEndedPace(AdaptivePace):
    is_idle = True
    is_flushing = False
    """True while this node contributes to every merge, whether or not its program takes steps."""

    _trainer: ProgramHandle

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        program = self._trainer
        fingerprint = program.fingerprints[-1] if program.fingerprints else UNSET
        beat = replace(beat, steps_total=program.length or beat.steps_total, fingerprint=fingerprint)
        if program.data:
            beat = replace(beat, program_data=ProgramData(program.data, program.stated_steps_per_s))
        return super().heartbeat(beat)

    def _members(self) -> dict[PeerId, MemberPace]:
        members = super()._members()
        stepping = {peer: member for peer, member in members.items() if member.step_s}
        return stepping or {self._contact.local: members[self._contact.local]}

    def slow_members(self) -> frozenset[PeerId]:
        swarm, members = self.swarm(), self._members()
        if not swarm.progress.steps_per_s:
            return frozenset()
        return swarm.slow | frozenset(self._contact.swarm.alive()).difference(members)

    def slowest_step_s(self) -> float:
        slow = self.swarm().slow
        return max(member.step_s for peer, member in self._members().items() if peer not in slow)

    def advance_point(self, merger: Merger) -> None:
        """Let the merge that this node is about to request record the swarm's step."""
        merger.due(self._point_at(self.swarm().progress.step), this_round_only=True)

    def is_near(self, point: int, proposer: PeerId) -> bool:
        beat = self._node.heartbeat_of(proposer)
        if beat is not None and beat.pace is not UNSET and not self.swarm().progress.steps_per_s:
            # Only the proposer has steps left to merge.
            return point <= self._point_at(
                max(beat.step + beat.pace.steps_skipped, self._own().progress.step)
            )
        return super().is_near(point, proposer)

    async def takes_part(self, point: int) -> bool:
        if self.is_flushing or not self._node.steps_per_s:
            self._called_s = trio.current_time()
            return self.is_flushing
        return await super().takes_part(point)

    def _wait_s(self, swarm: SwarmPace, merger: Merger, merges: AdoptedMerges) -> float:
        return super()._wait_s(swarm, merger, merges) if swarm.progress.steps_per_s else math.inf

    def _wait_for_others_s(self, merger: Merger, end_s: float) -> float:
        """Never wait: a program's steps are saved by merges, and the quorum already guards against a fork."""
        return 0.0
