"""A member's side of a merge: it promises, contributes, sums, accepts, and tells what it holds.

Owns this node's word on the present link (``merges/promise``, sealed) and what it has contributed to it. Every
request is checked here before anything is done about it. A promise and an acceptance are on disk before anybody
hears of them; a record is accepted only while all its results are held, so that whatever a quorum decides can be
had from most of the electorate, whoever dies. Who is absent, and with that whether a record may be given up, each
member judges by what it heard itself, whatever a proposer says.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import trio

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import CallRefused, GossamerError, MalformedMessage
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.acceptor import AcceptorState, accept, check_attempt, promise
from gossamer.gossip.merge.all_reduce import MergeWork
from gossamer.gossip.merge.blob_sizes import MergeRules
from gossamer.gossip.merge.chain import MergeChain, sealed, unsealed
from gossamer.gossip.merge.departures import Departures
from gossamer.gossip.merge.host import MergeHost, MergerSide
from gossamer.gossip.merge.messages import (
    AcceptedRecord,
    Acknowledgement,
    Ballot,
    CommittedRecord,
    MergeAccept,
    MergeCall,
    MergeCommit,
    MergeOffer,
    MergePlan,
    MergeRecord,
    MergeReply,
    MergeResults,
    Outbid,
    PrefetchResults,
    RecordNotHeld,
    Rejoin,
    SignedContribution,
    WantRecord,
    WrongParent,
)
from gossamer.gossip.merge.record import (
    Link,
    RecordRefused,
    can_decide,
    check_contributions,
    check_decided,
    check_record,
    electorate,
    has_majority,
    record_hash,
    require,
    sign_acknowledgement,
    sign_contribution,
)
from gossamer.gossip.messages import Message, Noted
from gossamer.gossip.progress import Progress
from gossamer.p2p.transport import PeerId

PROMISE = "merges/promise"
ABSENT_PERIODS = 3.0
"""A proposer leaves a member out of the quorum after this many merge periods without word from it, and gives up a
record that cannot be decided without such members."""
ADOPTED_WAIT_S = 1.0
"""How long a call for a contribution waits for the anchor to be taken that it builds on: merges may follow closely."""
ABSENT_PERIODS_CONFIRMED = 2.0
"""An acceptor agrees from this many on: no two members hear the same word at the same time."""


class MergeMember:
    """Answers every request on MERGE_PROTOCOL, this node's own included."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        work: MergeWork,
        host: MergeHost,
        disk: Disk,
        departures: Departures,
        rules: MergeRules,
        merger: MergerSide,
    ) -> None:
        self._swarm = swarm
        self._chain = chain
        self._work = work
        self._host = host
        self._signer = swarm.signer
        self._local = swarm.local
        self._disk = disk
        self._departures = departures
        self._rules = rules
        self._shape = rules.shape
        self._limits = swarm.limits
        self._merger = merger

        self._state = AcceptorState(parent=chain.head)
        self._sound: tuple[Link, MergeRecord] | None = None
        """The last record that was found to follow the rules, and on which link."""
        self._promising = trio.Lock()
        self._cannot_vote_on: set[bytes] = set()
        """Links on which damaged files keep this node from voting: it may have voted, and does not know how."""
        self._contributing = trio.Lock()
        self._contributions: dict[bytes, dict[tuple[int, ...], SignedContribution]] = {}
        """What this node offered, by parent and by the pieces that were to move, since it last adopted an anchor."""
        self._adopted = chain.head
        self._adoption = Progress()
        self._started_s = math.inf
        self.problem = ""
        """What keeps this node from voting or contributing, for people; whoever extends the chain clears it."""

    async def load(self) -> None:
        """Read this node's promise back, once the chain is loaded."""
        self._started_s = trio.current_time()
        self._adopted = self._chain.head
        try:
            data = unsealed(await self._disk.read(PROMISE))
            self._state = decode(data, AcceptorState, bytes_max=self._limits.merge_frame_bytes_max)
        except FileNotFoundError:
            return
        except (MalformedMessage, OSError):
            # Nobody knows what was promised, so nothing may be promised before the next link.
            self._cannot_vote_on = {self._chain.head} | self._chain.lost
            return
        if self._state.parent in self._chain.lost:
            # The promise is for a link beyond the records that are left, and took the place of those for links before.
            self._cannot_vote_on = ({self._chain.head} | self._chain.lost) - {self._state.parent}
        if (accepted := self._acceptor(self._chain.link).accepted) is not None:
            self._host.hold(accepted.record)

    @property
    def promised(self) -> Ballot | None:
        """The highest ballot promised on the present link."""
        return self._acceptor(self._chain.link).promised

    @property
    def links_offered(self) -> int:
        """To which this node has offered contributions that it remembers."""
        return len(self._contributions)

    def contributions(self, parent: bytes) -> list[SignedContribution]:
        """What this node has offered to the link after ``parent``, and still remembers."""
        return list(self._contributions.get(parent, {}).values())

    def adopted(self, head: bytes) -> None:
        """The live weights stand on the anchor of ``head`` now."""
        self._adopted = head
        self._contributions.clear()
        self._adoption.made()

    @property
    def is_involved(self) -> bool:
        """Whether this node has contributed to the undecided link, or accepted a record for it."""
        link = self._chain.link
        return link.parent in self._contributions or self._acceptor(link).accepted is not None

    def silent_s(self, peer: PeerId) -> float:
        """Seconds without a heartbeat from ``peer``, counted from this node's start at the earliest."""
        return min(self._swarm.unheard_s(peer), trio.current_time() - self._started_s)

    def silent(self, members: Collection[PeerId], periods: float = ABSENT_PERIODS) -> set[PeerId]:
        """Those of ``members`` that have sent no heartbeat for ``periods`` merge periods."""
        silence_s = periods * self._rules.period_s
        return {peer for peer in members if peer != self._local and self.silent_s(peer) > silence_s}

    def absent(self, members: Collection[PeerId], periods: float = ABSENT_PERIODS) -> set[PeerId]:
        """Those of ``members`` that may be left out of a quorum: they have departed, or are ``silent``."""
        departed = self._departures.departed(self._chain.link)
        return self.silent(members, periods) | departed.intersection(members)

    async def depart(self) -> None:
        """Stop voting, durably. Raises OSError."""
        async with self._promising:
            link = self._chain.link
            # A record that was accepted here may be decided by that vote, so its link still needs this member.
            may_have_accepted = (
                self._acceptor(link).accepted is not None or link.parent in self._cannot_vote_on
            )
            height = link.height + 1 if may_have_accepted else link.height
            await self._departures.depart(link, height=height, alive=self._swarm.alive())

    async def confirm_return(self, peer: PeerId, request: Rejoin) -> WrongParent | None:
        """Stop relying on the departure of ``peer``, durably. Raises CallRefused if a vote here already does."""
        async with self._promising:
            link = self._chain.link
            if request.parent != link.parent:
                return self._elsewhere(peer, request.parent)
            accepted = self._acceptor(link).accepted
            if link.parent in self._cannot_vote_on or (accepted and peer in accepted.record.absent):
                raise CallRefused("left-out", "a record without this member may be decided on this link")
            self._departures.returns(peer, request.status)
            try:
                await self._departures.save()
            except OSError as error:
                raise CallRefused("disk", f"the return was not written to disk ({error.strerror})") from error
            return None

    async def answer(self, peer: PeerId, request: Message) -> MergeReply:
        """The reply to ``request``. Raises CallRefused."""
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
                    return Noted()
                case WantRecord():
                    return self._chain.get(request.record) or RecordNotHeld()
        except RecordRefused as refused:
            if peer != self._local:
                self._swarm.report(peer, refused.code, refused.what)
            raise CallRefused(refused.code, refused.what) from refused
        except CallRefused:
            raise
        except GossamerError as error:
            raise CallRefused("failed", error.what) from error
        except OSError as error:
            self.problem = (
                f"this node cannot vote on merges: its promise was not written to disk ({error.strerror})"
            )
            raise CallRefused("disk", self.problem) from error
        raise CallRefused("unknown", f"no answer to a {type(request).__name__}")

    # --- requests ---------------------------------------------------------------------------------------------

    async def _on_call(self, peer: PeerId, request: MergeCall) -> MergeOffer | Outbid | WrongParent:
        link = self._chain.link
        if request.parent != link.parent:
            return self._elsewhere(peer, request.parent)
        require(peer == request.ballot.proposer, "malformed", "a call under another peer's ballot")
        require(
            request.height == link.height and request.point >= link.point,
            "malformed",
            "a call for another link",
        )
        self._check_turn(request.ballot)
        self._check_point(link, request.point, peer)
        self._check_absent(request.absent)
        async with self._promising:
            state, answer = promise(self._acceptor(link), request.ballot)
            await self.write(link, state)
        self._merger.heard(request.ballot)
        if isinstance(answer, Outbid):
            return answer
        return MergeOffer(contribution=await self._contribute(link, request.point), accepted=answer)

    async def _on_plan(self, peer: PeerId, request: MergePlan) -> MergeResults | Outbid | WrongParent:
        link = self._chain.link
        if request.parent != link.parent:
            return self._elsewhere(peer, request.parent)
        promised = self._acceptor(link).promised
        if promised is not None and request.ballot < promised:
            return Outbid(ballot=promised)
        require(
            peer == request.ballot.proposer and request.ballot == promised,
            "malformed",
            "a plan without a promise",
        )
        own = next((c for c in self.contributions(link.parent) if c in request.contributors), None)
        if own is None:
            raise CallRefused("not-planned", "the plan does not contain what this owner offered")
        check_contributions(link.run, link.parent, request.contributors, own.moved, self._shape, self._signer)
        self._merger.heard(request.ballot)
        return await self._work.sum_owned(request)

    async def _on_prefetch(self, peer: PeerId, request: PrefetchResults) -> Noted | Outbid | WrongParent:
        link, record = self._chain.link, request.record
        if record.parent != link.parent:
            return self._elsewhere(peer, record.parent)
        promised = self._acceptor(link).promised
        if promised is not None and request.ballot < promised:
            return Outbid(ballot=promised)
        require(
            peer == request.ballot.proposer and request.ballot == record.ballot,
            "malformed",
            "an outlook under another ballot",
        )
        if request.ballot != promised:
            # A proposer cannot know whose promise did not reach its disk.
            raise CallRefused("not-promised", "nothing was promised to this ballot here")
        self._check_record(record, link)
        await self._work.foresee(record, request.timeout_s)
        return Noted()

    async def _on_accept(self, peer: PeerId, request: MergeAccept) -> Acknowledgement | Outbid | WrongParent:
        link, record = self._chain.link, request.record
        if record.parent != link.parent:
            return self._elsewhere(peer, record.parent)
        require(peer == request.ballot.proposer, "malformed", "a record under another peer's ballot")
        require(record.ballot <= request.ballot, "malformed", "a record from a later ballot")
        promised = self._acceptor(link).promised
        if promised is not None and request.ballot < promised:
            return Outbid(ballot=promised)
        check_attempt(self._acceptor(link), request.ballot)
        self._check_turn(request.ballot)
        self._check_point(link, record.point, peer)
        self._check_record(record, link)
        # A record proposed again was judged by its first acceptors; who was absent then may be back by now.
        if record.ballot == request.ballot:
            self._check_absent(record.absent)
            self._check_founders(link, record)
            self._check_given_up(link, record)
        self._merger.heard(request.ballot)
        holders = [peer, *map(PeerId, request.holders)]
        await self._work.verify_and_obtain(record, request.disputed, holders, request.timeout_s)
        # Whoever has accepted a record may be the last that holds its results when it has to be proposed again.
        await self._host.secure(record)
        async with self._promising:
            if record.ballot == request.ballot:
                self._check_absent(record.absent)  # A departed member may have rejoined during the transfer.
            proposal = AcceptedRecord(ballot=request.ballot, record=record)
            state, outbid = accept(self._acceptor(link), proposal)
            await self.write(link, state)
        return outbid or sign_acknowledgement(self._signer, record, request.ballot)

    async def _on_commit(self, peer: PeerId, committed: CommittedRecord) -> None:
        link, record = self._chain.link, committed.record
        if record.parent == link.parent:
            self._check_record(record, link)
            check_decided(committed, link, self._signer)
            accepted = self._acceptor(link).accepted
            if has_majority(committed, link) or (accepted is not None and accepted.record == record):
                return await self._merger.extend([committed])
        # What a few have decided without this member is worth what the others make of it.
        self._merger.hint(peer, record_hash(record))
        return None

    def _check_record(self, record: MergeRecord, link: Link) -> None:
        """Raise RecordRefused unless ``record`` follows the rules. It comes up to three times, with all signatures."""
        if self._sound != (link, record):
            check_record(record, link, self._shape, self._signer)
            self._sound = link, record

    def _elsewhere(self, peer: PeerId, parent: bytes) -> WrongParent:
        self._merger.hint(peer, parent)
        link = self._chain.link
        return WrongParent(head=link.parent, height=link.height - 1, participants=link.participants_total)

    def _check_turn(self, ballot: Ballot) -> None:
        """Raise CallRefused for who has let its turns run out and would take another's, or calls without a pause."""
        if not self._merger.may_call(ballot):
            raise CallRefused("turn", "another member has its turn, or this one has called only just now")

    def _check_point(self, link: Link, point: int, proposer: PeerId) -> None:
        """Raise CallRefused for a point that no other member is near: one alone could use up the whole schedule."""
        if point > link.point and proposer != self._local and not self._merger.is_near(point, proposer):
            raise CallRefused("early", f"nobody else is near point {point} of the schedule")

    def _check_absent(self, absent: list[str]) -> None:
        """Raise CallRefused if a member is to be left out that was heard from lately and has not departed."""
        present = {PeerId(peer) for peer in absent} - self.absent(
            [PeerId(peer) for peer in absent], ABSENT_PERIODS_CONFIRMED
        )
        if present:
            raise CallRefused("present", f"{min(present)} has been heard of lately")

    def _check_founders(self, link: Link, record: MergeRecord) -> None:
        alive = set(self._swarm.alive())
        if not link.voters(record.absent) and 2 * len(alive & electorate(record, link)) <= len(alive):
            raise CallRefused(
                "minority", "most members alive here would have no voice in a record that names who has"
            )

    def _check_given_up(self, link: Link, record: MergeRecord) -> None:
        """Raise CallRefused when a new record is to replace the one accepted here, which can still be decided.

        A proposer that has not heard of the accepted record makes a new one too. Refusing that one costs at most
        another attempt: whoever has accepted it reports it, and proposed again it is not judged any more.
        """
        accepted = self._acceptor(link).accepted
        if accepted is None or accepted.record == record:
            return
        deciders = electorate(accepted.record, link)
        gone = self.absent(deciders - electorate(record, link), ABSENT_PERIODS_CONFIRMED)
        if can_decide(deciders, gone):
            raise CallRefused("decidable", "the record that was accepted here can still be decided")

    # --- this node's word -------------------------------------------------------------------------------------

    def _acceptor(self, link: Link) -> AcceptorState:
        return self._state if self._state.parent == link.parent else AcceptorState(parent=link.parent)

    async def write(self, link: Link, state: AcceptorState) -> None:
        """Make ``state`` durable, while ``_promising`` is held."""
        if link.parent != self._chain.head:
            raise CallRefused("decided", "this link has been decided")
        if self._departures.own is not None:
            raise CallRefused("departed", "this member has stopped, and has not rejoined yet")
        up_s = trio.current_time() - self._started_s
        # Whatever it may have helped to decide is known by then, or given up as that of members who are gone.
        if link.parent in self._cannot_vote_on and up_s <= ABSENT_PERIODS * self._rules.period_s:
            self.problem = "this node cannot vote on this merge: a file with what it promised was damaged"
            raise CallRefused("voiceless", self.problem)
        if state != self._state:
            await self._disk.write_atomic(PROMISE, sealed(encode(state)))
            self._state = state
        self.problem = ""

    async def _contribute(self, link: Link, point: int) -> SignedContribution | None:
        async with self._contributing:
            # Before the last anchor is adopted the live weights do not stand on it yet.
            with trio.move_on_after(ADOPTED_WAIT_S):
                while self._adopted != self._chain.head:
                    await self._adoption.wait()
            offered = self._contributions.get(link.parent, {})
            moved = self._shape.moved(link.point, point, height=link.height)
            is_ready = self._adopted == link.parent == self._chain.head and self._departures.own is None
            if moved not in offered and is_ready:
                try:
                    contribution = await self._host.contribute(link.parent, moved)
                except (GossamerError, OSError) as error:
                    self.problem = f"this node votes but contributes nothing: {error}"
                    return None
                if contribution is not None:
                    offered[moved] = sign_contribution(self._signer, link, contribution)
                    self._contributions[link.parent] = offered
            return offered.get(moved)
