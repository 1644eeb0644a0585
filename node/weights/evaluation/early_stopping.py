"""Ends a run early if the held-out loss keeps rising (``train.patience``), or on request (``gossamer finish``).

Each member judges its own curve and votes in its heartbeat. A member that counts a majority requests the final
merge, and accepts it from another proposer. Training continues until that merge, so a vote that is withdrawn costs
nothing. The majority includes the roster of the last merge, so a member that is cut off is never one by itself.

In a run with stewards, only their requests and their curves count.
"""

import math

import structlog
import trio
from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import quorum
from gossamer.gossip.stewards.messages import EndRun
from gossamer.node.curve.early_end import stop_reason
from gossamer.node.duties.finish_requests import DecidedEnd, EndRequests, FinishRequests, already_finished
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.heartbeat_fields import Signals
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.status import FinishVotes
from gossamer.node.weights.pacing.pace import Pace
from gossamer.node.weights.pacing.pauses import paused_members
from gossamer.node.weights.pacing.schedule import Finished, NodeSchedule
from gossamer.p2p.transport import PeerId

log = structlog.get_logger()

POLL_S = 0.5
SPREAD_VOTES_S = 2.0


class EarlyStopping:
    def __init__(
        self, node: Node[Mode], schedule: NodeSchedule, recorder: CurveRecorder, rules: MergeRules
    ) -> None:
        self._rules = rules
        self._node = node
        self._schedule = schedule
        self._recorder = recorder
        self._patience = node.spec.train.patience
        self._wants_stop = False
        self._has_majority = False
        self._is_requested = False
        self._stewardship = node.contact.stewardship
        self.requests: EndRequests = (
            DecidedEnd(self._stewardship, rules) if node.spec.stewards else FinishRequests(node)
        )
        self._takes_requests = not node.spec.is_custom and schedule.is_final(len(schedule.merge_points))

    @property
    def reason(self) -> str:
        curve = self._recorder.curve
        return stop_reason(
            self._node.spec,
            on_request=self._is_requested or curve.stopped_on_request,
            by_losses=self._has_majority or curve.stopped_early,
        )

    @property
    def votes_to_stop(self) -> bool:
        # A member that was away learns from the others' votes why the run has ended.
        return self._wants_stop or self._recorder.curve.stopped_early

    def request(self, merger: Merger, pace: Pace, *, cancel: bool, in_s: float | None) -> FinishVotes:
        """Implements ``Mode.request_finish``. Raises GossamerError if this run cannot end on request."""
        if not self._takes_requests:
            raise GossamerError(
                "this run cannot be finished on request",
                why="that needs the built-in trainer and a schedule with a final merge",
                fix="merge now, and then export that merge: gossamer merge now",
            )
        if isinstance(self._schedule.plan(), Finished):
            raise already_finished()
        if in_s is None and not cancel:
            in_s = min(pace.short_decay_s(), self._agreed_s(merger))
        self.requests.ask(math.inf if cancel or in_s is None else in_s)
        return self.requested(merger)

    def requested(self, merger: Merger) -> FinishVotes:
        return self.requests.count(merger.chain.current_round.members)

    def _votes(self, merger: Merger) -> dict[PeerId, bool]:
        contact = self._node.contact
        votes = dict.fromkeys(merger.chain.current_round.members, False)
        for peer, beat, _ in contact.members.latest_heartbeats(trio.current_time()):
            votes[peer] = Signals.read(self._node.spec, beat).votes_to_stop
        return votes | {contact.local: self._wants_stop}

    def has_majority(self, merger: Merger) -> bool:
        """Count the votes, and return whether enough members want to stop."""
        if self._takes_requests:
            self._is_requested = self._agreed_s(merger) == 0
        if self._stewardship.has_stewards:
            end, is_due = self._stewardship.known.end, self._is_requested
            self._has_majority = is_due and end is not None and end.choice.by_patience
            self._is_requested = is_due and not self._has_majority
            return is_due
        if self._patience is not UNSET:
            paused = paused_members(self._node)  # They measure no losses, so they abstain.
            votes = {peer: vote for peer, vote in self._votes(merger).items() if peer not in paused}
            self._has_majority = sum(votes.values()) >= quorum(votes)
        return self._has_majority or self._is_requested

    def _agreed_s(self, merger: Merger) -> float:
        left_s = self.requested(merger).ends_in_s
        return math.inf if left_s is None else left_s

    async def _follow_deadline(self, merger: Merger) -> None:
        left_s = self._agreed_s(merger)
        self.requests.follow(left_s)
        if left_s > 0:  # A request to end at once skips the decay.
            self._schedule.deadline.at_s = trio.current_time() + left_s
        await self.requests.save()

    async def run(self, merger: Merger) -> None:
        is_announced = False
        while self._patience or self._takes_requests:
            while self._recorder.curve.has_stopped:
                await self._node.changed.wait()
            if self._patience is not UNSET:
                self._vote(self._patience)
            await self._follow_deadline(merger)
            if not self.has_majority(merger):
                is_announced = False
            elif isinstance(self._schedule.plan(), Finished):
                await self._recorder.record_early_stop(on_request=self._is_requested)
            elif not is_announced:
                log.info("stopping early", reason=self.reason, brief=True)
                # A member that has not seen the votes would refuse to take part in the final merge.
                with trio.move_on_after(SPREAD_VOTES_S):
                    await self._node.contact.anti_entropy.sync_with_all()
                is_announced = True
                continue
            elif not self._rules.is_last_point(merger.chain.current_round.point):
                merger.due(self._rules.early_end_point, this_round_only=True)
            may_stop_soon = is_announced or (self._patience and self._recorder.curve.is_rising)
            with trio.move_on_after(POLL_S if may_stop_soon else SPREAD_VOTES_S):
                await self._node.changed.wait()

    async def on_final_merge(self, merger: Merger) -> None:
        """If the run has stopped early, store that, because the votes disappear with the members."""
        if self.has_majority(merger):
            await self._recorder.record_early_stop(on_request=self._is_requested)

    def _vote(self, patience: int) -> None:
        curve = self._recorder.curve
        wants_stop = curve.is_rising and curve.steps_since_lowest >= patience
        if wants_stop != self._wants_stop and not curve.is_complete:
            self._wants_stop = wants_stop
            if self._stewardship.has_stewards:
                if wants_stop and self._stewardship.is_steward:
                    self._stewardship.decide(EndRun(in_ms=0, by_patience=True))
                return
            log.info(
                "voted to stop the run early" if wants_stop else "withdrew the vote to stop the run early"
            )
            self._node.publish_heartbeat()
