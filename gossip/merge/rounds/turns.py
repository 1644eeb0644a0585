"""Takes this node's turns as the proposer: waits for one, runs an attempt, and announces the record that it decides."""

import contextlib
import math

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.members import HEARTBEAT_S_MIN
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.auditor import Ask
from gossamer.gossip.merge.defense.guard import Guard
from gossamer.gossip.merge.history.non_voters import DEFERRALS
from gossamer.gossip.merge.history.witnesses import Witnesses
from gossamer.gossip.merge.host import MemberCallbacks
from gossamer.gossip.merge.messages import (
    Ballot,
    CommittedRecord,
    MergeCommit,
)
from gossamer.gossip.merge.paxos.effects import (
    AttemptFailed,
    RoundDecided,
)
from gossamer.gossip.merge.paxos.proposer import Liveness, Proposal
from gossamer.gossip.merge.paxos.proposer_rotation import ProposerRotation
from gossamer.gossip.merge.rounds.adopter import Adopter
from gossamer.gossip.merge.rounds.attempt import AttemptRunner
from gossamer.gossip.merge.rounds.attendance import Attendance
from gossamer.gossip.merge.rounds.combiner import Combiner
from gossamer.gossip.merge.rounds.member import MergeMember
from gossamer.gossip.merge.rounds.outer_step import OuterStep
from gossamer.gossip.merge.rules.record import MergeRound, input_bytes, may_begin_fork
from gossamer.gossip.merge.rules.stewards import decisions_to_carry, open_points
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerDown, PeerId

TICK_S = 0.5
"""How often a node that waits for its turn checks whether the proposer is still alive."""
TICKS_PER_WAIT = 40
"""A distant turn, as in the merge of a large model, is checked less often, but at least once per heartbeat."""


class ProposerTurns:
    """``changed`` is notified whenever a turn may have come."""

    def __init__(
        self,
        context: MergeContext,
        *,
        rotation: ProposerRotation,
        runner: AttemptRunner,
        attendance: Attendance,
        member: MergeMember,
        step: OuterStep,
        adopter: Adopter,
        combiner: Combiner,
        guard: Guard,
        standby: Witnesses,
        merger: MemberCallbacks,
        ask: Ask,
        changed: ChangeNotifier,
    ) -> None:
        self._swarm = context.swarm
        self._shape = context.shape
        self._chain = context.chain
        self._departures = context.departures
        self._rivals = context.rivals
        self._timeouts = context.timeouts
        self._compliance = context.compliance
        self._local = context.swarm.local
        self._rotation = rotation
        self._runner = runner
        self._attendance = attendance
        self._member = member
        self._step = step
        self._adopter = adopter
        self._combiner = combiner
        self._guard = guard
        self._standby = standby
        self._merger = merger
        self._ask = ask
        self._changed = changed
        self._usual_bytes = context.shape.merge_bytes
        self._attempt = trio.CancelScope()
        """Scope of the running attempt. Cancelled when another proposer decides the round."""
        self._non_voters = context.non_voters
        self._absent: frozenset[PeerId] = frozenset()
        self._ballot = Ballot(attempt=0, proposer=self._local)
        self.attempts = 0
        self.failure = ""
        """Why the last attempt of this round failed, unless it only gave way to another."""
        self.refusals: dict[PeerId, str] = {}
        self.is_problem_routine = False
        self._failed_with: tuple[frozenset[PeerId], frozenset[PeerId]] | None = None
        """The live and the absent members at the start of the last attempt, if it failed."""
        self._interrupted_voters: frozenset[PeerId] = frozenset()
        """The electorate of a record that has to be proposed again in this round, if one is known."""

    def cancel_attempt(self) -> None:
        self._attempt.cancel()

    def restart_if_blocked(self) -> None:
        """Start over if the running attempt needs a voter that has since become absent, or was preempted in vain.

        Two attempts that have split the votes would otherwise both wait for a hung member until they time out.
        """
        newly_absent = self._attendance.for_proposal(self._interrupted_voters)[1] - self._absent
        is_obsolete = self._rotation.has_later_turn_ended(self._ballot, trio.current_time())
        if is_obsolete or newly_absent & self._non_voters.stuck:
            self.cancel_attempt()

    def begin_round(self) -> None:
        self._failed_with, self._interrupted_voters = None, frozenset()
        self.failure, self.refusals, self.is_problem_routine = "", {}, False
        self.cancel_attempt()

    async def run(self, nursery: trio.Nursery) -> None:
        """Propose until cancelled. Commits are sent from tasks in ``nursery``."""
        self._nursery = nursery
        while True:
            own = self._step.contributions(self._chain.head)
            self._rotation.model_bytes = max(
                input_bytes(own[-1:]) or self._usual_bytes, self._step.planned_bytes
            )
            now_s = trio.current_time()
            if self._combiner.is_ready:
                self._rotation.model_bytes = sum(self._shape.weights)
                self._rotation.want(now_s)
            elif self._combiner.is_outrun or self._must_reopen:
                self._rotation.want(now_s)
            if self._failed_with is not None and self._failed_with != self._attendance.for_proposal(
                self._interrupted_voters
            ):
                self._failed_with = None
                self._rotation.retry_soon(now_s)
            at_s = self._turn_s(now_s)
            wait_s = at_s - now_s if self._departures.own is None else math.inf
            if wait_s <= 0 and not self._may_propose():
                wait_s = TICK_S
            if wait_s <= 0:
                await self._propose()
            else:
                await self._wait_for_change(wait_s)

    @property
    def _open_points(self) -> float:
        return open_points(self._chain.current_round, self._compliance.stewardship.known, self._shape.rules)

    @property
    def _must_reopen(self) -> bool:
        """True if no merge would come due to take up a plan."""
        return self._chain.current_round.point >= self._open_points

    def _turn_s(self, now_s: float) -> float:
        if not self._rotation.is_wanted:
            return math.inf
        able = self._attendance.alive() - self._non_voters.stuck
        return self._rotation.turn_s(
            self._chain.head, able, now_s, behind=self._adopter.is_behind, slow=self._last_to_propose()
        )

    async def _wait_for_change(self, turn_in_s: float) -> None:
        tick_s = min(max(turn_in_s / TICKS_PER_WAIT, TICK_S), HEARTBEAT_S_MIN)
        with trio.move_on_after(min(turn_in_s, tick_s) if turn_in_s < math.inf else math.inf):
            await self._changed.wait()

    def _may_propose(self) -> bool:
        if not (self._attendance.is_established(self._local) and self._standby.may_decide()):
            return False
        if self._compliance.stewardship.is_blocked or self._guard.awaits_rollback():
            return False
        if self._adopter.lacks_weights or self._would_hold_up_others():
            return False
        if self._combiner.is_ready and self._step.adopted != self._chain.head:
            return False  # The mean needs the last merge's weights.
        # A member that is stopping cannot wait for the others.
        return self._rotation.is_unscheduled or not (self.holds_back() or self._may_miss_founders())

    @property
    def is_urgent(self) -> bool:
        """True if the merge was requested or is the last one, so that it is worth a fork."""
        point = self._rotation.point(self._chain.current_round)
        return self._rotation.is_unscheduled or self._shape.rules.is_last_point(point)

    def holds_back(self) -> bool:
        """Return whether merges wait in order to heal a fork, or to avoid one."""
        if self._rivals.holds_back():
            return True
        return not self.is_urgent and (self._standby.awaits_company() or self._attendance.may_be_cut_off())

    def _would_hold_up_others(self) -> bool:
        """A member that cannot store its vote seldom tries, so that the others get their turns and notice it."""
        lapse = self._non_voters.lapses.get(self._local)
        if lapse is None or lapse.code != "disk" or not self._member.problem:
            return False
        has_others = bool(self._chain.current_round.members & self._attendance.alive() - {self._local})
        return has_others and trio.current_time() < lapse.last_s + self._attendance.absent_after_s

    def _may_miss_founders(self) -> bool:
        """Return whether this is the first round, and half of the members are overdue but not yet gone.

        No roster keeps a minority from deciding that round, and a saturated link delays heartbeats.
        """
        if not self._chain.current_round.is_genesis:
            return False
        members = self._swarm.members.members(trio.current_time())
        late = sum(member.state == "suspect" and member.overdue for member in members)
        return late >= len(self._swarm.alive())

    def _last_to_propose(self) -> frozenset[PeerId]:
        """Return slow and banned members and, if a turn would cost several merges, those that may be catching up."""
        slow, roster = self._merger.participation.slow_members(), self._chain.current_round.members
        if self._shape.rules.robust:
            slow |= set(filter(self._swarm.reputation.is_banned, roster))
        shape = self._shape
        return (
            slow | (self._attendance.alive() - roster)
            if (shape.is_frequent or shape.rules.earns_vote) and roster
            else slow
        )

    async def _propose(self) -> None:
        """Run one attempt at the current round, with a ballot above every ballot seen."""
        round_ = self._chain.current_round
        restore = self._guard.wanted_restore(round_)
        combined = None if restore else await self._combiner.proposal(round_)
        if self._compliance.has_pending_plan:
            combined = None  # Its rival may have taken up the plan, and would not follow.
        stewardship = self._compliance.stewardship
        if round_.parent != self._chain.head or stewardship.is_blocked:
            return
        rolls_back = restore is not None and restore.point is not None
        self._rotation.reconsider(round_, lambda point: self._merger.is_near(point, self._local))
        ballot = self._rotation.next_ballot(self._member.promised)
        alive, absent = self._attendance.for_proposal(self._interrupted_voters)
        proposal = Proposal(
            round_=round_,
            ballot=ballot,
            point=round_.point if combined or rolls_back else self._point_to_propose(round_, absent),
            liveness=Liveness(
                alive,
                absent,
                self._attendance.absent,
                self._merger.participation.slow_members(),
                self._standby.witnesses(),
                self._attendance.behind(),
                self._runner.assistants.suspended(trio.current_time()),
            ),
            shape=self._shape,
            timeouts=self._timeouts,
            signer=self._swarm.signer,
            restore=restore,
            combined=combined,
            decisions=decisions_to_carry(self._compliance.carried, stewardship.known, rolls_back=rolls_back),
        )
        self.attempts, self._absent, self._ballot = self.attempts + 1, absent, ballot
        outcome: RoundDecided | AttemptFailed | None = None
        with trio.CancelScope() as self._attempt:
            ended = await self._runner.run(proposal)
            while not self._standby.may_decide():  # noqa: ASYNC110 - the machine has slept during the attempt
                await trio.sleep(TICK_S)
            outcome = ended
        match outcome:
            case RoundDecided():
                await self._conclude(outcome.committed, proposal.called)
            case AttemptFailed() if (
                round_.parent == self._chain.head
            ):  # A commit may arrive as the attempt ends.
                self._failed_with = alive, absent
                self._note_failure(proposal, ballot, outcome)

    def _point_to_propose(self, round_: MergeRound, absent: frozenset[PeerId]) -> int:
        """A merge that stays at the parent's point covers the whole model."""
        if (point := self._rotation.point(round_)) >= self._open_points:
            return round_.point
        if self._shape.rules.is_last_point(point):
            return point if self._step.can_close() else round_.point  # The next round takes new snapshots.
        # The absent voters may have merged all shards of this side's contributions. If this branch began with only one
        # shard, it would count fewer tokens for a while, and so be mistaken for a part of theirs.
        is_fork = self._shape.rules.agreed_rotation > 1 and may_begin_fork(round_, absent)
        return round_.point if is_fork else point

    def _note_failure(self, proposal: Proposal, ballot: Ballot, outcome: AttemptFailed) -> None:
        self._rotation.failed(ballot, outcome.nack_ballot, trio.current_time())
        if "objection" in self._runner.refusals.values():
            self._rotation.met_objection(trio.current_time())
        if "turn" in self._runner.refusals.values():
            self._rotation.met_other_turn()
        self._interrupted_voters = proposal.interrupted_voters or self._interrupted_voters
        self.refusals = dict(self._runner.refusals)
        is_deferred = outcome.nack_ballot or not DEFERRALS.keys().isdisjoint(self.refusals.values())
        self.failure = "" if is_deferred else outcome.why
        self.is_problem_routine = outcome.is_routine

    async def _conclude(self, committed: CommittedRecord, called: frozenset[PeerId]) -> None:
        """Broadcast the commit and add the record to the chain."""
        contributors = {PeerId(contribution.peer) for contribution in committed.record.contributors}
        commit = MergeCommit(committed=committed)
        for peer in sorted((called | contributors) - {self._local}):
            self._nursery.start_soon(self._send_commit, peer, commit)
        try:
            await self._merger.extend([committed])
        except OSError as error:
            # The other members have the record. This node fetches it again until the write succeeds.
            self._rotation.failed(committed.ballot, None, trio.current_time())
            self.failure = f"its record cannot be written to disk: {error.strerror}"
            self.is_problem_routine = False

    async def _send_commit(self, peer: PeerId, commit: MergeCommit) -> None:
        """Send a commit on a best-effort basis. A member that misses it learns of the new head from heartbeats."""
        with contextlib.suppress(GossamerError):
            await self._ask(peer, commit, self._swarm.limits.call_timeout_s)

    async def watch_proposer(self) -> None:
        """Treat a proposer whose connection breaks as dead. At worst, two members then propose at once."""
        async for event in self._swarm.transport.peer_events():
            broke = isinstance(event, PeerDown) and event.broken
            if broke and self._rotation.lost(event.peer, trio.current_time()):
                self._changed.notify()
