"""Connects the parts of the merge protocol to each other, the network and the disk. A merge begins with ``Merger.due``.

Every wait has a deadline. Without a quorum nothing is committed, ``problem`` says why, and the node keeps training.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Collection
from functools import partial

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.guard import Guard, RobustGuard
from gossamer.gossip.merge.history.catch_up import MergeCatchUp
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.compliance import Compliance
from gossamer.gossip.merge.history.followers import Followers
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.history.witnesses import NoWitnesses, Witnesses
from gossamer.gossip.merge.host import BlobPush, BranchHost, ContributionPolicy, FullParticipation, MergeHost
from gossamer.gossip.merge.messages import (
    MERGE_PROTOCOL,
    REJOIN_PROTOCOL,
    Ballot,
    CommittedRecord,
    MergeCall,
    MergeReply,
    MergeRequest,
    Rejoin,
    VotingStatus,
    WrongParent,
)
from gossamer.gossip.merge.paxos.departures import Departures
from gossamer.gossip.merge.paxos.proposer_rotation import ProposerRotation
from gossamer.gossip.merge.paxos.waiting import GO_ON_ALONE, quorum_wait_text
from gossamer.gossip.merge.rounds.adopter import Adopter
from gossamer.gossip.merge.rounds.attempt import AttemptRunner
from gossamer.gossip.merge.rounds.attendance import Attendance
from gossamer.gossip.merge.rounds.combiner import Combiner
from gossamer.gossip.merge.rounds.handover import Handover, HeldInputs
from gossamer.gossip.merge.rounds.member import MergeMember
from gossamer.gossip.merge.rounds.offers import Offers
from gossamer.gossip.merge.rounds.outer_step import OuterStep
from gossamer.gossip.merge.rounds.rejoin import Rejoiner
from gossamer.gossip.merge.rounds.split_warning import SplitWarning
from gossamer.gossip.merge.rounds.turns import ProposerTurns
from gossamer.gossip.merge.rounds.watchdog import Watchdog
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.fork_choice import outranks
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.merge.timeouts import MergeTimeouts, limits_for_model
from gossamer.gossip.merge.transfer.all_reduce import AllReduce
from gossamer.gossip.merge.transfer.push import MergePush
from gossamer.gossip.merge.transfer.seeding import Seeding
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.gossip.stewards.stewardship import Stewardship
from gossamer.p2p.transport import PeerId

DEPARTURES_SAVED_EVERY_S = 0.5
DEPARTURE_TIMEOUT_S = 2.0
"""Timeout for writing a departure to disk. Without a departure, the others treat this node as crashed."""
YOUNG_RUN_MERGES = 8
"""Up to this height, a branch from the initial weights soon has as much training as the one that is unavailable."""

log = structlog.get_logger()


@dataclasses.dataclass(frozen=True, slots=True)
class MergeStatistics:
    adopted_height: int
    attempts: int
    records: int
    rounds_offered: int
    pending_hints: int


class Merger:
    """One node's part in the merges of a run.

    ``is_near(point, proposer)`` returns whether the run is near enough to that merge point for ``proposer`` to call it.
    ``announce()`` publishes a heartbeat with ``departures.announced`` and returns its status. ``pusher`` is given
    if all members accept pushed blobs. ``uplink()`` returns the upload rate in bytes per second, if it is known.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        rivals: Rivals,
        host: MergeHost,
        branches: BranchHost,
        disk: Disk,
        shape: MergeShape,
        stewardship: Stewardship,
        is_near: Callable[[int, PeerId], bool],
        announce: Callable[[], VotingStatus],
        participation: ContributionPolicy | None = None,
        pusher: BlobPush | None = None,
        standby: Witnesses | None = None,
        uplink: Callable[[], float | None] = lambda: None,
    ) -> None:
        limits = limits_for_model(swarm.limits, sum(shape.weights))
        self.participation = participation or FullParticipation()
        witnesses = standby or NoWitnesses()
        self.is_near = is_near
        self._swarm = swarm
        self._local = swarm.local
        self._shape = shape
        self._host = host
        self._limits = limits
        self._announce = announce

        self._timeouts = MergeTimeouts(limits, self.participation.slowest_step_s)
        self._rotation = ProposerRotation(
            local=self._local, timeouts=self._timeouts, limits=limits, rng=swarm.rng
        )
        self.chain = chain
        self.departures = Departures(disk, local=self._local, limits=limits)
        self._departures_changed = trio.Event()
        self._changed = ChangeNotifier()
        self._branches = branches
        self._moving = trio.Lock()
        """Held while the head changes, so that a commit cannot extend a branch that is being left."""
        self._unavailable = b"", 0.0
        """The last head whose weights could not be fetched, and since when."""
        self._is_closed = False
        self.rivals = rivals
        self.non_voters = NonVoters()
        self.compliance = Compliance(stewardship, chain, shape.rules)
        followers = Followers(
            chain,
            shape.rules,
            former_voters=branches.former_voters,
            abstaining=lambda: self.departures.abstaining() | witnesses.stale() | self.non_voters.stuck,
        )
        self._catch_up = MergeCatchUp(
            swarm,
            chain=self.chain,
            shape=shape,
            ask=partial(self._request, timeout_s=limits.call_timeout_s),
            rivals=self.rivals,
            non_voters=self.non_voters,
            switch=self._switch,
            followers=followers,
            witnesses=witnesses,
            compliance=self.compliance,
        )
        self._push: MergePush | None = None
        if pusher is not None:
            self._push = MergePush(pusher, local=self._local, chain=self.chain, shape=shape)
        sources = BlobSources(
            swarm,
            host=host,
            timeouts=self._timeouts,
            slow_members=self.participation.slow_members,
            push=self._push,
        )
        self.seeding = Seeding(
            swarm,
            chain=self.chain,
            shape=shape,
            blobs=host.blobs,
            sources=sources,
            timeouts=self._timeouts,
            ask=self._request,
            may_seed=lambda: not self._offers.is_poorly_connected(),
        )
        self._all_reduce = AllReduce(
            local=self._local,
            host=host,
            shape=shape,
            sources=sources,
            seeding=self.seeding,
            timeouts=self._timeouts,
            round_after=self.chain.round_after,
            push=self._push,
        )
        context = MergeContext(
            swarm,
            shape,
            host,
            self.chain,
            self.departures,
            self._all_reduce,
            self._catch_up,
            self.rivals,
            self.non_voters,
            self._timeouts,
            self.compliance,
        )
        self.combiner = Combiner(context, branches, self._changed)
        self.guard = Guard()
        if shape.rules.robust:
            self.guard = RobustGuard(
                context,
                ask=self._request,
                sitting_out=self._sitting_out,
                objected=self.objected,
                verdict_on=self.combiner.verdict_on,
            )
        self.attendance = Attendance(context, self.guard, uplink)
        self.rejoiner = Rejoiner(context, announce=announce, timeout_s=self.attendance.absent_after_s)
        timeout_s = self._timeouts.transfer_s_max
        self._handover = Handover(swarm, sources=sources, ask=self._request, timeout_s=timeout_s)
        self._held = HeldInputs(host=host, shape=shape, sources=sources, timeout_s=timeout_s)
        self._offers = Offers(context, policy=self.participation, handover=self._handover)
        self.step = OuterStep(context, offers=self._offers, combiner=self.combiner, merger=self)
        self.member = MergeMember(
            context,
            disk=disk,
            guard=self.guard,
            attendance=self.attendance,
            held=self._held,
            seeding=self.seeding,
            step=self.step,
            merger=self,
        )
        self._runner = AttemptRunner(
            context,
            sources=sources,
            guard=self.guard,
            limits=limits,
            ask=lambda *arguments: self._request(*arguments),  # The simulator replaces this method.
            heads_changed=self.heads_changed,
        )
        self._adopter = Adopter(
            context,
            step=self.step,
            combiner=self.combiner,
            sources=sources,
            seeding=self.seeding,
            rotation=self._rotation,
            changed=self._changed,
            failed=self._weights_unavailable,
        )
        self._turns = ProposerTurns(
            context,
            rotation=self._rotation,
            runner=self._runner,
            attendance=self.attendance,
            member=self.member,
            step=self.step,
            adopter=self._adopter,
            combiner=self.combiner,
            guard=self.guard,
            standby=witnesses,
            merger=self,
            ask=self._request,
            changed=self._changed,
        )
        self._splits = SplitWarning(swarm, chain, rivals)
        self.watchdog = Watchdog(context, self._rotation, self._turns, self.step, self._adopter)

    # --- interface to the node --------------------------------------------------------------------------------

    @property
    def head(self) -> bytes:
        return self.chain.head

    @property
    def head_height(self) -> int:
        return self.chain.current_round.height - 1

    @property
    def merges_behind(self) -> int:
        return self.head_height - self._adopter.height

    @property
    def head_participants(self) -> int:
        """Total number of contributions on the branch that ends in the head."""
        return self.chain.current_round.participants_total

    @property
    def head_record(self) -> CommittedRecord | None:
        return self.chain.head_record

    @property
    def in_progress(self) -> bool:
        """True if this node has contributed to an undecided round, or has not yet adopted the head."""
        return self.step.has_contributed or self.is_behind

    @property
    def is_behind(self) -> bool:
        return self.step.adopted != self.head

    @property
    def is_ending(self) -> bool:
        """True while the final merge is under way, here or on a rival's side, and would lack any further step."""
        return (self.step.is_called_for_last and not self.watchdog.is_overdue) or self.rivals.end_the_run()

    @property
    def is_catching_up(self) -> bool:
        """True if the live weights will be replaced, or this node has yet to adopt the first of several merges."""
        if self.head_record is None:
            return self.rivals.holds_back()  # It is still fetching the records.
        return self._adopter.is_catching_up

    @property
    def lacks_weights(self) -> bool:
        return self._adopter.lacks_weights

    @property
    def downloading(self) -> list[BlobRef]:
        return self._adopter.downloading

    @property
    def problem(self) -> str:
        """User-facing reason why the current merge is blocked; empty if it is not."""
        failure = self._turns.failure
        own = failure and f"merge {self.head_height + 1}: {failure}; list the members: gossamer peers"
        return self.member.problem or own or self._adopter.problem or self.combiner.problem

    @property
    def warning(self) -> str:
        """Like ``problem``, but failed attempts are normal until the merge is overdue."""
        own = self.member.problem or self._adopter.problem or self.combiner.problem
        return own or self._splits.problem or self.watchdog.problem

    @property
    def waiting(self) -> str:
        """User-facing text that names the members that the next merge waits for; empty if there are none."""
        if self.departures.own is not None:
            return self.rejoiner.waiting
        attendance = self.attendance
        if self._turns.is_urgent or not attendance.may_be_cut_off():
            return self._quorum_wait_text(attendance.absent_after_s)
        text = self._quorum_wait_text(attendance.fork_after_s)
        return text and text + GO_ON_ALONE

    @property
    def is_blocked(self) -> bool:
        """True if even a merge that is requested has to wait for other members."""
        if self.departures.own is not None:
            return self.rejoiner.is_blocked
        return bool(self._quorum_wait_text(self.attendance.absent_after_s))

    def _quorum_wait_text(self, timeout_s: float) -> str:
        if self._adopter.lacks_weights:
            return ""  # This node will not merge without the others, however long it waits.
        return quorum_wait_text(
            self.chain.current_round.height, *self.attendance.expected_turnout(), timeout_s
        )

    @property
    def others_have_left(self) -> bool:
        """True if members have departed and this node is the only voter left."""
        departed = self.departures.departed(self.chain.current_round)
        return bool(departed) and self.chain.current_round.voters(departed) <= {self._local}

    def statistics(self) -> MergeStatistics:
        return MergeStatistics(
            adopted_height=self._adopter.height,
            attempts=self._turns.attempts,
            records=len(self.chain),
            rounds_offered=self.step.rounds_offered,
            pending_hints=self._catch_up.pending_hints,
        )

    @property
    def proven_newcomers(self) -> set[str]:
        """The members that have their full weight, but no vote."""
        round_ = self.chain.current_round
        return self._shape.rules.weighting.proven(round_.standings).difference(round_.members)

    def due(self, point: int, *, this_round_only: bool = False) -> None:
        """Request the scheduled merge for ``point``. Idempotent. See ``ProposerRotation.due``."""
        round_, now_s = self.chain.current_round, trio.current_time()
        if self._rotation.due(point, round_, now_s, this_round_only=this_round_only):
            self._changed.notify()

    def merge_now(self) -> None:
        self._rotation.want_unscheduled(trio.current_time())
        self._changed.notify()

    def heads_changed(self, peer: PeerId, head: bytes, height: int, participants: int) -> None:
        self._splits.heard(peer, head)
        if height > 0:
            self._catch_up.hint(peer, head, participants)

    def status_changed(self, peer: PeerId, status: VotingStatus) -> None:
        if self.departures.update(peer, status):
            self._departures_changed.set()
            self._changed.notify()

    async def leave(self, deadline_s: float) -> None:
        """Depart, after waiting until ``deadline_s`` at the latest for a merge that this node takes part in."""
        self.rejoiner.cancel()
        head = self.head
        with trio.move_on_at(deadline_s):
            while self.head == head and self.member.is_involved and not self.waiting:
                await self._changed.wait()
        with trio.move_on_after(DEPARTURE_TIMEOUT_S), contextlib.suppress(OSError):
            await self.member.depart()
        self._turns.cancel_attempt()

    def close(self) -> None:
        """Store no further record, because this node would stop before it has the weights."""
        self._is_closed = True

    async def load(self) -> None:
        """Load the chain, the acceptor state and the departures from disk. Call this before ``run``."""
        await self.chain.load()
        self.compliance.stewardship.learn(self.chain.current_round.decisions)
        self.attendance.start()
        await self.member.load()
        self.guard.loaded()
        await self.departures.load(self.chain.current_round)
        self._adopter.resume()

    async def run(self) -> None:
        limits = dataclasses.replace(
            self._limits,
            call_timeout_s=self._limits.merge_transfer_timeout_s,
            frame_bytes_max=self._limits.merge_frame_bytes_max,
        )
        self._swarm.serve(MERGE_PROTOCOL, MergeRequest, self._answer, limits=limits)
        self._swarm.serve(REJOIN_PROTOCOL, Rejoin, self._answer_rejoin)
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._rejoin)
            self._nursery.start_soon(self._save_departures)
            self._nursery.start_soon(self._turns.run, self._nursery)
            self._nursery.start_soon(self._adopter.run)
            self._nursery.start_soon(self.watchdog.run)
            self._nursery.start_soon(self._catch_up.run)
            self._nursery.start_soon(self._turns.watch_proposer)
            self._nursery.start_soon(self.combiner.run)
            if self._shape.has_handovers:
                self._nursery.start_soon(self._handover.run)
            if self._push is not None:
                self._nursery.start_soon(self._push.run)
            self.guard.start(self._nursery)

    async def _answer(self, peer: PeerId, request: GossipMessage) -> MergeReply:
        began_s = trio.current_time()
        reply = await self.member.answer(peer, request)
        if isinstance(request, MergeCall):
            self._timeouts.observe_call(trio.current_time() - began_s)
        return reply

    # --- departures -------------------------------------------------------------------------------------------

    async def _rejoin(self) -> None:
        await self.rejoiner.run()
        self._changed.notify()

    async def _answer_rejoin(self, peer: PeerId, request: Rejoin) -> VotingStatus | WrongParent:
        return await self.member.confirm_return(peer, request) or self._announce()

    async def _save_departures(self) -> None:
        """Save departures on a best-effort basis. Losing one only means waiting as if that member had crashed."""
        while True:
            await self._departures_changed.wait()
            self._departures_changed = trio.Event()
            with contextlib.suppress(OSError):
                await self.departures.save()
            await trio.sleep(DEPARTURES_SAVED_EVERY_S)

    # --- requests ---------------------------------------------------------------------------------------------

    def _sitting_out(self) -> frozenset[PeerId]:
        slow = self.participation.slow_members()
        return slow.union(self.rivals.members(), self.non_voters.lapses, self.watchdog.were_away)

    async def _request(self, peer: PeerId, request: GossipMessage, timeout_s: float) -> MergeReply:
        """Send ``request`` to ``peer``, which may be this node, and return the reply. Raises GossamerError."""
        if peer == self._local:
            return await self.member.answer(peer, request)
        with trio.move_on_after(timeout_s):
            await self._swarm.reach(peer)
            return await self._swarm.call(
                peer,
                MERGE_PROTOCOL,
                request,
                MergeReply,
                timeout_s=timeout_s,
                bytes_max=self._limits.merge_frame_bytes_max,
            )
        raise GossamerError(f"{peer} could not be reached within {timeout_s:g} s")

    # --- MemberCallbacks --------------------------------------------------------------------------------------

    def heard(self, ballot: Ballot) -> None:
        now_s = trio.current_time()
        self._rotation.heard(ballot, now_s)
        self._rotation.called(now_s)
        self._changed.notify()

    def may_call(self, ballot: Ballot) -> bool:
        return self.attendance.is_established(ballot.proposer) and self._rotation.may_call(
            ballot, trio.current_time()
        )

    def objected(self, proposer: PeerId) -> None:
        self._rotation.objected(proposer, trio.current_time())
        self._changed.notify()

    async def extend(self, branch: list[CommittedRecord]) -> None:
        await self._switch(branch, (), branch[0].record.parent)

    async def _switch(
        self, branch: list[CommittedRecord], followers: Collection[PeerId], head: bytes
    ) -> None:
        """Move from ``head`` to the last of the verified records ``branch``, unless the chain has gone elsewhere."""
        async with self._moving:
            *earlier, digest = (record_hash(committed.record) for committed in branch)
            if self._is_closed or self.head == digest or self.head not in (head, *earlier):
                return
            await self._branches.before_moving(branch, followers)
            await self._store(branch, digest)
            record = branch[-1].record
            self.compliance.moved_to(record)
            self._held.decided(record)
            self.watchdog.decided()
            self.non_voters.decided(record.absent)
            self._begin_round(branch)

    async def _store(self, branch: list[CommittedRecord], digest: bytes) -> None:
        try:
            if outranks(branch[-1].record.participants_total, digest, self.head_participants, self.head):
                await self.chain.add_branch(branch)
            else:
                await self.chain.replace_branch(branch)
        except OSError:
            self.member.cannot_write = True
            raise

    def weights_missing(self, resumed: bytes) -> None:
        """Download the results of the head that was loaded from disk, because they were not."""
        self._adopter.weights_missing(resumed)

    async def _weights_unavailable(self, head: bytes) -> None:
        """Give up ``head`` once no member has served its weights for a long time."""
        if self._unavailable[0] != head:
            self._unavailable = head, trio.current_time()
        async with self._moving:
            branch = await self._host.last_usable(self.chain.records()) if self._is_lost(head) else None
            if branch or (branch is not None and self._may_start_over()):
                with contextlib.suppress(OSError):  # The next failure tries again.
                    await self.give_up_head(branch)

    def _is_lost(self, head: bytes) -> bool:
        """The members that have signed a record hold its weights, so it is kept until they are all absent."""
        if head != self.head or self.head_record is None or not self._shape.updates:
            return False
        signers = {PeerId(each.peer) for each in self.head_record.acknowledgements} - {self._local}
        wait_s = self.attendance.fork_after_s if signers else self.attendance.absent_after_s
        if signers and self.merges_behind > 1 and not self._swarm.heads():
            # This node may be the one that is offline. A branch would cost the others a download of the state.
            wait_s = max(wait_s, sum(self._shape.states) / self._limits.merge_bytes_per_s_min)
        has_waited = trio.current_time() - self._unavailable[1] > wait_s
        return has_waited and self.attendance.absent(signers) == signers

    def _may_start_over(self) -> bool:
        """Return whether this node may go back to the initial weights, as it has no later ones.

        A newcomer that hears no one may be offline. With company, it follows those that have gone on without its
        head, or begins a young run again.
        """
        if self._local in self.chain.current_round.members or not self._adopter.lacks_weights:
            return True
        heads = self._swarm.heads().values()
        is_young = self.head_height <= YOUNG_RUN_MERGES
        return any(is_young or not self.chain.holds(head) for head in heads)

    async def give_up_head(self, branch: list[CommittedRecord]) -> None:
        """Return to the end of ``branch``. If a holder comes back, the head is a branch like any other."""
        height, self._unavailable = self.head_height, (b"", 0.0)
        self._catch_up.ignore_followers()
        await self.chain.replace_branch(branch)
        log.warning(f"no member has the weights of merge {height}: continuing from merge {self.head_height}")
        if not branch:
            self._adopter.resume()
        self._begin_round(branch)

    def _begin_round(self, branch: list[CommittedRecord]) -> None:
        """Discard the state of the old round, now that the head is the last record of ``branch``."""
        self._all_reduce.clear_sums()
        self.guard.decided(branch)
        self._rotation.decided(
            self.chain.current_round, branch[-1].ballot.proposer if branch else "", trio.current_time()
        )
        self.member.problem = self._adopter.failure = ""
        self.member.cannot_write = False
        self._turns.begin_round()
        self._changed.notify()
