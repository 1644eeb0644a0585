"""The member's side of a merge: it promises and accepts, runs ``outer_step``, and serves committed records.

Every request is validated before it has any effect. The invariants are:

* A promise or acceptance is on disk (``merges/promise``, checksummed) before the reply is sent.
* A member accepts a record only while it holds all of its results. So a majority of the electorate can serve
  the results of any decided record, whichever member dies.
* Each member decides from its own observations which members are absent, and therefore
  whether an accepted record may be abandoned. It does not trust the proposer on this.
"""

import math
from contextlib import AbstractAsyncContextManager, nullcontext

import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.common.size_policy import LARGE_STATE_BYTES
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.guard import Guard
from gossamer.gossip.merge.host import MemberCallbacks
from gossamer.gossip.merge.messages import (
    AcceptedRecord,
    Acknowledgement,
    AwaitUpdate,
    Ballot,
    CommittedRecord,
    HoldInputs,
    MergeAccept,
    MergeCall,
    MergeCommit,
    MergeOffer,
    MergePlan,
    MergeRecord,
    MergeReply,
    MergeResults,
    Nack,
    PrefetchResults,
    RecordNotHeld,
    Rejoin,
    WantOffer,
    WantRecord,
    WantSeeder,
    WrongParent,
    WrongSum,
)
from gossamer.gossip.merge.paxos.acceptor import AcceptorState, accept, check_attempt, promise
from gossamer.gossip.merge.rounds.attendance import Attendance
from gossamer.gossip.merge.rounds.handover import HeldInputs
from gossamer.gossip.merge.rounds.outer_step import OuterStep
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    can_decide,
    check_assistants,
    check_contributions,
    electorate,
    record_hash,
    require,
    sign_acknowledgement,
)
from gossamer.gossip.merge.rules.validation import check_record
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS_CONFIRMED
from gossamer.gossip.merge.transfer.seeding import Seeding
from gossamer.gossip.messages import Ack, GossipMessage
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.p2p.transport import PeerId

PROMISE = "merges/promise"
_PROMISE_FILE = StoredFile(PROMISE, AcceptorState, SEALED_CBOR)
COMMIT_WAIT_S = 0.5
"""How long a call for the next round waits for the commit that it has overtaken."""
POINT_WAIT_S, POINT_POLL_S = 2.0, 0.1
"""How long a call waits for this node's estimate of the run's progress, which lags if heartbeats are delayed."""


class MergeMember:
    """Answers requests on MERGE_PROTOCOL, including this node's own. Refusal codes are part of the wire format."""

    def __init__(
        self,
        context: MergeContext,
        *,
        disk: Disk,
        guard: Guard,
        attendance: Attendance,
        held: HeldInputs,
        seeding: Seeding,
        step: OuterStep,
        merger: MemberCallbacks,
    ) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._all_reduce = context.all_reduce
        self._catch_up = context.catch_up
        self._host = context.host
        self._signer = context.swarm.signer
        self._local = context.swarm.local
        self._disk = disk
        self._departures = context.departures
        self._shape = context.shape
        self._limits = context.swarm.limits
        self._timeouts = context.timeouts
        self._compliance = context.compliance
        self._guard = guard
        self._attendance = attendance
        self._held = held
        self._seeding = seeding
        self._step = step
        self._merger = merger

        self._state = AcceptorState(parent=context.chain.head)
        self._validated: tuple[MergeRound, MergeRecord] | None = None
        """The last record that passed validation, and its round."""
        self._acceptor_lock = trio.Lock()
        self._cannot_vote_on: dict[bytes, float] = {}
        """Parents of the rounds in which this node may have cast a vote that it has lost, and when it lost it.
        The cause is a damaged file, or a later vote on another branch.
        """
        self._called_after = b""
        """The parent of the last round in which this node has contributed, or has declined to."""
        self.problem = ""
        """User-facing reason why this node cannot vote or contribute. Cleared when the chain is extended."""
        self.cannot_write = False
        """True if the disk has refused a part of the current round."""

    async def load(self) -> None:
        """Load the acceptor state. Call this after loading the chain."""
        now_s = trio.current_time()
        try:
            self._state = await _PROMISE_FILE.read(self._disk)
        except FileNotFoundError:
            return
        except OSError:
            # The promise is lost, so this node must not vote before the next round.
            self._cannot_vote_on = dict.fromkeys({self._chain.head} | self._chain.lost, now_s)
            return
        if self._state.parent in self._chain.lost:
            # The promise is for a round after the surviving records, and it overwrote those for earlier rounds.
            earlier = ({self._chain.head} | self._chain.lost) - {self._state.parent}
            self._cannot_vote_on = dict.fromkeys(earlier, now_s)
        if (accepted := self._acceptor(self._chain.current_round).accepted) is not None:
            self._host.pin_results(accepted.record)

    @property
    def promised(self) -> Ballot | None:
        return self._acceptor(self._chain.current_round).promised

    @property
    def may_have_contributed(self) -> bool:
        """True if any process of this node may have contributed to the current round. A promise is on disk first."""
        return self.promised is not None or self._chain.head in self._cannot_vote_on

    @property
    def is_involved(self) -> bool:
        """True if this node has contributed to the current round or accepted a record in it."""
        return self._step.has_contributed or self._acceptor(self._chain.current_round).accepted is not None

    async def depart(self) -> None:
        """Stop voting, and write the departure to disk. Raises OSError."""
        async with self._acceptor_lock:
            round_ = self._chain.current_round
            # An accepted record may be decided by this vote, so its round still has to count this member.
            may_have_accepted = (
                self._acceptor(round_).accepted is not None or round_.parent in self._cannot_vote_on
            )
            height = round_.height + 1 if may_have_accepted else round_.height
            await self._departures.depart(round_, height=height, alive=self._swarm.alive())

    async def confirm_return(self, peer: PeerId, request: Rejoin) -> WrongParent | None:
        """Forget the departure of ``peer``, on disk too. Raises CallRefused if this node's vote may rely on it."""
        async with self._acceptor_lock:
            round_ = self._chain.current_round
            if request.parent != round_.parent:
                return self._wrong_parent(peer, request.parent)
            accepted = self._acceptor(round_).accepted
            if round_.parent in self._cannot_vote_on or (accepted and peer in accepted.record.absent):
                raise CallRefused("left-out", "a record without this member may be decided in this round")
            self._departures.note_rejoin(peer, request.status)
            try:
                await self._departures.save()
            except OSError as error:
                raise CallRefused("disk", f"the return was not written to disk ({error.strerror})") from error
            return None

    async def answer(self, peer: PeerId, request: GossipMessage) -> MergeReply:
        """Handle ``request`` and return the reply. Raises CallRefused."""
        if peer in self._compliance.stewardship.known.blocked:  # It stays connected briefly to learn that.
            raise CallRefused("banned", "a steward has blocked this member")
        try:
            match request:
                case MergeCall():
                    return await self._on_call(peer, request)
                case MergePlan():
                    return await self._on_plan(peer, request)
                case PrefetchResults():
                    return await self._on_prefetch(peer, request)
                case MergeAccept():
                    return await self._on_accept(peer, request)
                case MergeCommit():
                    await self._on_commit(peer, request.committed)
                    return Ack()
                case WantRecord():
                    return self._chain.get(request.record) or RecordNotHeld()
                case WantOffer() if self._shape.rules.robust:
                    return self._on_want_offer(request.parent)
                case HoldInputs() if self._shape.has_handovers and peer in self._swarm.alive():
                    await self._held.hold(peer, request.inputs)
                    return Ack()
                case WantSeeder() if self._shape.rules.has_seeders:
                    return self._seeding.assign(peer, request)
                case AwaitUpdate() if self._shape.rules.has_seeders:
                    await self._seeding.wait_seeded(request.update)
                    return Ack()
                case WrongSum():
                    self._guard.on_evidence(peer, request)
                    return Ack()
        except RecordRefused as refused:
            if peer != self._local:
                self._swarm.report(peer, refused.code, refused.what)
                self._guard.on_invalid_request(peer)
            raise CallRefused(refused.code, refused.what) from refused
        except CallRefused:
            raise
        except GossamerError as error:
            raise CallRefused("failed", error.what) from error
        except OSError as error:
            self.cannot_write = True
            self.problem = (
                f"this node cannot vote on merges: its promise was not written to disk ({error.strerror})"
            )
            raise CallRefused("disk", self.problem) from error
        raise CallRefused("unknown", f"unsupported request: {type(request).__name__}")

    async def _on_call(self, peer: PeerId, request: MergeCall) -> MergeOffer | Nack | WrongParent:
        if self._shape.is_frequent:
            await self._await_parent(peer, request)
            await self._await_point(peer, request)
        round_ = self._chain.current_round
        if request.parent != round_.parent:
            return self._wrong_parent(peer, request.parent)
        if self._is_catching_up():
            self._called_after = round_.parent
            raise CallRefused("behind", "this member is still catching up with earlier merges")
        require(peer == request.ballot.proposer, "malformed", "a call under another peer's ballot")
        require(
            request.height == round_.height and request.point >= round_.point,
            "malformed",
            "a call for another round",
        )
        self._check_turn(request.ballot)
        self._check_point(round_, request.point, peer)
        self._check_absent(request.absent)
        async with self._acceptor_lock:
            state, reply = promise(self._acceptor(round_), request.ballot, request.point)
            await self.write(round_, state)
        self._merger.heard(request.ballot)
        if isinstance(reply, Nack):
            return reply
        self._called_after = round_.parent
        self._timeouts.is_final = self._shape.rules.is_last_point(request.point)
        try:
            return MergeOffer(contribution=await self._step.contribute(round_, request.point), accepted=reply)
        except (GossamerError, OSError) as error:
            self.cannot_write |= isinstance(error, OSError)
            if isinstance(error, OSError) or not error.is_routine:
                self.problem = f"this node votes but contributes nothing: {error}"
            return MergeOffer(contribution=None, accepted=reply)

    def _on_want_offer(self, parent: bytes) -> MergeOffer | Ack:
        could_contribute = not self.problem and self._departures.own is None
        if parent != self._called_after and could_contribute:
            return Ack()
        return MergeOffer(contribution=next(iter(self._step.contributions(parent)), None), accepted=None)

    async def _await_parent(self, peer: PeerId, call: MergeCall) -> None:
        """Wait briefly for the parent of ``call`` if only that record is missing, so as not to miss the merge."""
        if call.height == self._chain.current_round.height + 1:
            self._catch_up.hint(peer, call.parent)
            with trio.move_on_after(COMMIT_WAIT_S):
                while self._chain.current_round.height < call.height:
                    await self._chain.extended.wait()

    async def _await_point(self, peer: PeerId, call: MergeCall) -> None:
        """Wait briefly if ``call`` seems early. The others may accept it, and would merge without this node."""
        round_ = self._chain.current_round
        with trio.move_on_after(POINT_WAIT_S):
            while call.parent == self._chain.head:
                if not self._is_early(round_, call.point, peer):
                    return
                await trio.sleep(POINT_POLL_S)

    def _is_catching_up(self) -> bool:
        """Return whether this node has several merges to adopt, in a run whose merges are too frequent to wait."""
        head = self._chain.head_record
        is_behind = head is not None and self._step.adopted not in (self._chain.head, head.record.parent)
        return is_behind and self._shape.is_frequent

    async def _on_plan(self, peer: PeerId, request: MergePlan) -> MergeResults | Nack | WrongParent:
        round_ = self._chain.current_round
        if request.parent != round_.parent:
            return self._wrong_parent(peer, request.parent)
        promised = self._acceptor(round_).promised
        if promised is not None and request.ballot < promised:
            return Nack(ballot=promised)
        require(
            peer == request.ballot.proposer and request.ballot == promised,
            "malformed",
            "a plan without a promise",
        )
        own = next((c for c in self._step.contributions(round_.parent) if c in request.contributors), None)
        if own is None:
            raise CallRefused("not-planned", "the plan does not include this member's contribution")
        check_contributions(
            round_.run, round_.parent, request.contributors, own.moved, self._shape, self._signer
        )
        check_assistants(request.assistants or (), round_, request.contributors, self._shape.rules)
        self._merger.heard(request.ballot)
        return await self._step.sum(round_, request)

    async def _on_prefetch(self, peer: PeerId, request: PrefetchResults) -> Ack | Nack | WrongParent:
        round_, record = self._chain.current_round, request.record
        if record.parent != round_.parent:
            return self._wrong_parent(peer, record.parent)
        promised = self._acceptor(round_).promised
        if promised is not None and request.ballot < promised:
            return Nack(ballot=promised)
        require(
            peer == request.ballot.proposer and request.ballot == record.ballot,
            "malformed",
            "a prefetch under another ballot",
        )
        if request.ballot != promised:
            # This is not misbehavior: a proposer cannot know whose promise failed to reach the disk.
            raise CallRefused("not-promised", "this member has not promised this ballot")
        self._check_keeping_up()
        self._check_record(record, round_, proposer=peer)
        await self._all_reduce.prefetch(record, request.timeout_s)
        return Ack()

    async def _on_accept(self, peer: PeerId, request: MergeAccept) -> Acknowledgement | Nack | WrongParent:
        round_, record = self._chain.current_round, request.record
        if record.parent != round_.parent:
            return self._wrong_parent(peer, record.parent)
        require(peer == request.ballot.proposer, "malformed", "a record under another peer's ballot")
        require(record.ballot <= request.ballot, "malformed", "a record from a later ballot")
        if self._shape.rules.robust:
            # This comes before the ballot and the turn, so that every member that gets a forged record reacts.
            self._check_record(record, round_, proposer=peer)
        promised = self._acceptor(round_).promised
        if promised is not None and request.ballot < promised:
            return Nack(ballot=promised)
        check_attempt(self._acceptor(round_), request.ballot)
        self._check_turn(request.ballot)
        if record.point > self._acceptor(round_).agreed_point and not record.combines:
            self._check_point(round_, record.point, peer)
        self._check_keeping_up()
        self._check_record(record, round_)
        # A re-proposed record was checked by its first acceptors, and its absent members may have returned.
        if record.ballot == request.ballot:
            self._check_complies(record)
            self._check_absent(record.absent)
            self._check_founders(round_, record)
            self._check_abandoned(round_, record)
        self._merger.heard(request.ballot)
        await self._step.prepare(round_, request, self._objections(round_, request))
        async with self._acceptor_lock:
            if record.ballot == request.ballot:
                self._check_absent(record.absent)  # A departed member may have rejoined during the transfer.
            proposal = AcceptedRecord(ballot=request.ballot, record=record)
            state, nack = accept(self._acceptor(round_), proposal)
            await self.write(round_, state)
        return nack or sign_acknowledgement(self._signer, record, request.ballot)

    def _objections(self, round_: MergeRound, request: MergeAccept) -> AbstractAsyncContextManager[None]:
        """A member does not object to a record that it has accepted, since that vote may have made it binding."""
        accepted = self._acceptor(round_).accepted
        if accepted is not None and accepted.record == request.record:
            return nullcontext()
        lists_present = bool(self._present(request.record.absent))
        return self._guard.check_proposal(round_, request, lists_present=lists_present)

    async def _on_commit(self, peer: PeerId, committed: CommittedRecord) -> None:
        round_, record = self._chain.current_round, committed.record
        if record.parent == round_.parent:
            self._check_record(record, round_)
            if not self._compliance.refusal([record]) and await self._step.commit(
                round_, committed, agrees=self._agrees_with_electorate(round_, record)
            ):
                return
        # The record is for another round, or a minority decided it without this member. Catch-up handles both.
        self._catch_up.hint(peer, record_hash(record))

    def _agrees_with_electorate(self, round_: MergeRound, record: MergeRecord) -> bool:
        """A commit does not wait for votes that it does not need, so this node may not have had time to accept."""
        accepted = self._acceptor(round_).accepted
        if accepted is not None and accepted.record == record:
            return True
        return bool(round_.voters(record.absent)) and not self._present(record.absent)

    def _check_record(
        self, record: MergeRecord, round_: MergeRound, *, proposer: PeerId | None = None
    ) -> None:
        """Raise RecordRefused if ``record`` is invalid. Success is cached, as a record arrives up to three times."""
        if self._validated == (round_, record):
            return
        try:
            check_record(record, round_, self._shape, self._signer)
        except RecordRefused as refused:
            if proposer is not None:
                self._guard.on_forged_record(proposer, round_.height, refused)
            raise
        self._validated = round_, record
        self._compliance.learn_from(record)
        self._step.note_plan(record.contributors)

    def _wrong_parent(self, peer: PeerId, parent: bytes) -> WrongParent:
        self._catch_up.hint(peer, parent)
        round_ = self._chain.current_round
        return WrongParent(
            head=round_.parent, height=round_.height - 1, participants=round_.participants_total
        )

    def _check_turn(self, ballot: Ballot) -> None:
        """Raise CallRefused if the proposer preempts one with fewer timeouts, or repeats its call too soon."""
        if not self._merger.may_call(ballot):
            raise CallRefused(
                "turn", "it is another member's turn, or the proposer repeated its call too soon"
            )

    def _check_point(self, round_: MergeRound, point: int, proposer: PeerId) -> None:
        """Raise CallRefused if only the proposer is near ``point``. It could otherwise use up the schedule alone."""
        if self._is_early(round_, point, proposer):
            raise CallRefused("early", f"no other member is near merge point {point}")

    def _is_early(self, round_: MergeRound, point: int, proposer: PeerId) -> bool:
        return point > round_.point and proposer != self._local and not self._merger.is_near(point, proposer)

    def _check_complies(self, record: MergeRecord) -> None:
        if why := self._compliance.refusal([record]):
            raise CallRefused("objection", f"merge {record.height} is refused: {why}")

    def _check_keeping_up(self) -> None:
        """Raise CallRefused if this node would need the full results, and they would take too long."""
        is_slow = (
            self._step.adopted != self._chain.head
            and self._local in self._merger.participation.slow_members()
        )
        lacks_large_state = (
            sum(self._shape.states) >= LARGE_STATE_BYTES
            and self._chain.head_record is not None
            and not self._host.holds_global_weights(self._chain.head)
        )
        if is_slow or lacks_large_state or self._is_catching_up():
            raise CallRefused("behind", "this member has not adopted the previous merge yet")

    def _check_absent(self, absent: list[str]) -> None:
        """Raise CallRefused if ``absent`` lists a member whose vote this node still expects."""
        if present := self._present(absent):
            raise CallRefused("present", f"{min(present)} is listed as absent but sent a heartbeat recently")

    def _present(self, absent: list[str]) -> set[PeerId]:
        peers = [PeerId(peer) for peer in absent]
        return set(peers) - self._attendance.absent(peers, ABSENT_PERIODS_CONFIRMED)

    def _check_founders(self, round_: MergeRound, record: MergeRecord) -> None:
        alive = self._attendance.founders().difference(record.absent)
        if not round_.voters(record.absent) and 2 * len(alive & electorate(record, round_)) <= len(alive):
            raise CallRefused("minority", "the record's electorate excludes most of the live members")

    def _check_abandoned(self, round_: MergeRound, record: MergeRecord) -> None:
        """Raise CallRefused if ``record`` would replace an accepted record that can still be decided.

        An honest proposer also sends a new record if it has not heard of the accepted one. Refusing costs at
        most one more attempt: this member reports the accepted record in its next promise, and a re-proposed
        record skips this check.
        """
        accepted = self._acceptor(round_).accepted
        if accepted is None or accepted.record == record:
            return
        voters = electorate(accepted.record, round_)
        gone = self._attendance.absent(voters - electorate(record, round_), ABSENT_PERIODS_CONFIRMED)
        if can_decide(voters, gone):
            raise CallRefused("decidable", "a record that this member has accepted can still be decided")

    def _acceptor(self, round_: MergeRound) -> AcceptorState:
        return self._state if self._state.parent == round_.parent else AcceptorState(parent=round_.parent)

    async def write(self, round_: MergeRound, state: AcceptorState) -> None:
        """Make ``state`` durable. The caller holds ``_acceptor_lock``."""
        if round_.parent != self._chain.head:
            raise CallRefused("decided", "this round has been decided")
        if self._departures.own is not None:
            raise CallRefused("departed", "this member has stopped, and has not rejoined yet")
        if self._has_lost_vote(round_.parent):
            self.problem = "this node cannot vote on this merge: its stored promise is damaged or overwritten"
            raise CallRefused("voiceless", self.problem)
        if state != self._state:
            await _PROMISE_FILE.write(self._disk, state)
            if self._state.promised and self._chain.round_after(self._state.parent) is None:
                # This node has left that branch, but may return to it.
                self._note_lost_vote(self._state.parent)
            self._state = state
        self.problem = ""

    def _has_lost_vote(self, parent: bytes) -> bool:
        # After this wait, any record that the lost vote helped to decide is either known here or abandoned.
        wait_s = self._attendance.absent_after_s
        return trio.current_time() - self._cannot_vote_on.get(parent, -math.inf) <= wait_s

    def _note_lost_vote(self, parent: bytes) -> None:
        recent = {each: lost_s for each, lost_s in self._cannot_vote_on.items() if self._has_lost_vote(each)}
        self._cannot_vote_on = recent | {parent: trio.current_time()}
