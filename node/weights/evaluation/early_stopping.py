"""Ends a run early if the held-out loss keeps rising on a majority of members (``train.patience``).

Each member judges its own curve and votes in its heartbeat. A member that counts a majority requests the final
merge, and accepts it from another proposer. Training continues until that merge, so a vote that is withdrawn costs
nothing. The majority includes the roster of the last merge, so a member that is cut off is never one by itself.
"""

from __future__ import annotations

import structlog
import trio
from msgspec import UNSET

from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.record import quorum
from gossamer.node.heartbeat_fields import Signals
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.status import pluralize
from gossamer.node.weights.evaluation.held_out_curve import CurveRecorder
from gossamer.node.weights.pacing.schedule import Finished, NodeSchedule
from gossamer.p2p.transport import PeerId

log = structlog.get_logger()

POLL_S = 0.5
SPREAD_VOTES_S = 2.0


class EarlyStopping:
    def __init__(self, node: Node[Mode], schedule: NodeSchedule, recorder: CurveRecorder) -> None:
        self._node = node
        self._schedule = schedule
        self._recorder = recorder
        self._patience = node.spec.train.patience
        self._wants_stop = False
        self._has_majority = False

    @property
    def reason(self) -> str:
        if self._patience is UNSET or not (self._has_majority or self._recorder.curve.stopped_early):
            return ""
        return (
            "on a majority of members, the held-out loss has risen and has not improved for"
            f" {pluralize(self._patience, 'step')} (train.patience)"
        )

    @property
    def votes_to_stop(self) -> bool:
        # A member that was away learns from the others' votes why the run has ended.
        return self._wants_stop or self._recorder.curve.stopped_early

    def has_majority(self, merger: Merger) -> bool:
        """Count the votes, and return whether a majority wants to stop."""
        if self._patience is UNSET:
            return False
        contact = self._node.contact
        votes = {PeerId(entry.peer): False for entry in merger.chain.current_round.roster}
        for peer, beat, _ in contact.members.latest_heartbeats(trio.current_time()):
            votes[peer] = Signals.read(self._node.spec, beat).votes_to_stop
        votes[contact.local] = self._wants_stop
        self._has_majority = sum(votes.values()) >= quorum(votes)
        return self._has_majority

    async def run(self, merger: Merger) -> None:
        is_announced = False
        while self._patience is not UNSET and not self._recorder.curve.stopped_early:
            self._vote(self._patience)
            if not self.has_majority(merger):
                is_announced = False
            elif isinstance(self._schedule.plan(), Finished):
                await self._recorder.record_early_stop()
            elif not is_announced:
                log.info("stopping early", reason=self.reason)
                # A member that has not seen the votes would refuse to take part in the final merge.
                with trio.move_on_after(SPREAD_VOTES_S):
                    await self._node.contact.anti_entropy.sync_with_all()
                is_announced = True
                continue
            else:
                merger.due(len(self._schedule.merge_points), this_round_only=True)
            with trio.move_on_after(POLL_S):
                await self._node.changed.wait()

    async def on_final_merge(self, merger: Merger) -> None:
        """If the run has stopped early, store that, because the votes disappear with the members."""
        if self.has_majority(merger):
            await self._recorder.record_early_stop()

    def _vote(self, patience: int) -> None:
        curve = self._recorder.curve
        wants_stop = curve.is_rising and curve.steps_since_lowest >= patience
        if wants_stop != self._wants_stop and not curve.is_complete:
            self._wants_stop = wants_stop
            log.info(
                "voted to stop the run early" if wants_stop else "withdrew the vote to stop the run early"
            )
            self._node.publish_heartbeat()
