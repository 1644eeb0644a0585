"""The objections that an acceptor in a robust run can raise against a valid record.

Unlike the rules in ``rules.record``, they depend on what this member knows, so honest members can disagree. A
record that some have accepted may have to be proposed again and again, and objecting to it forever would block the run.
An objection is therefore dropped once a majority of the live voters have each proposed the same thing. Until then, it
ends the proposer's turn, so that the next member gets to try.
"""

import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence

import structlog
import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.auditor import Ask, SumAuditor
from gossamer.gossip.merge.defense.votes import VoteCount
from gossamer.gossip.merge.messages import (
    BranchHead,
    CommittedRecord,
    Kept,
    MergeAccept,
    MergeOffer,
    MergeRecord,
    WantOffer,
    WrongSum,
)
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    Restore,
    electorate,
    has_sums,
    quorum,
    restored_height,
)
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.messages import RollBack
from gossamer.p2p.transport import PeerId

OFFER_TIMEOUT_S = 1.5
DROPPED_DIVISOR = 4
"""A record may drop fewer than one in this many voters' contributions, so that one straggler costs no attempt."""
ROLLBACK_WAIT_S, ROLLBACK_BYTES_PER_S = 120.0, 1 << 18
"""Merges wait for a steward's rollback for at most this time, plus that of sending the weights at this rate."""
OBJECTIONS_MAX = 64
"""Limit on the records of one round whose proposers are remembered."""

log = structlog.get_logger()


class Guard:
    """The hooks of the protocol's defenses. In a plain run, they accept every valid record and expel no member."""

    def loaded(self) -> None: ...
    def start(self, nursery: trio.Nursery) -> None: ...
    def decided(self, branch: Sequence[CommittedRecord]) -> None: ...

    def expelled(self, members: Collection[PeerId]) -> set[PeerId]:
        """Return the ``members`` that a majority or a steward blocks."""
        return set()

    def awaits_rollback(self) -> bool:
        """Return whether to leave the round to a member that can carry out a steward's rollback."""
        return False

    def wanted_restore(self, round_: MergeRound) -> Restore | None:
        return None

    @contextlib.asynccontextmanager
    async def check_proposal(
        self, round_: MergeRound, request: MergeAccept, *, lists_present: bool
    ) -> AsyncIterator[None]:
        """Return a context in which to obtain the results. Raises CallRefused if this member objects to the record.

        ``lists_present`` is true if the record lists a member as absent that is not.
        """
        yield

    async def check_assisted(self, record: MergeRecord, round_: MergeRound) -> dict[int, str | None]:
        """Check the sums that no voter has computed. Return faults as ``Proposal.on_inspected`` takes them."""
        return {}

    def on_invalid_request(self, peer: PeerId) -> None: ...

    def on_forged_record(self, proposer: PeerId, height: int, refused: RecordRefused) -> None:
        """Handle a proposal that breaks a rule. Raises CallRefused if that replaces the usual penalty."""

    def accuse(self, evidence: WrongSum) -> None: ...

    def on_evidence(self, peer: PeerId, evidence: WrongSum) -> None:
        """Queue ``evidence`` for verification, if the run has audits. Raises RecordRefused if it is malformed."""
        raise CallRefused("unknown", "unsupported request: WrongSum")


class RobustGuard(Guard):
    """``sitting_out()`` returns the members that are not expected to contribute."""

    def __init__(
        self,
        context: MergeContext,
        *,
        ask: Ask,
        sitting_out: Callable[[], Collection[PeerId]],
        objected: Callable[[PeerId], None],
        verdict_on: Callable[[BranchHead], Kept | None],
    ) -> None:
        self._verdict_on = verdict_on
        self._swarm = context.swarm
        self._non_voters = context.non_voters
        self._period_s = context.shape.rules.period_s
        self._judge = context.host.judge
        self._ask = ask
        self._sitting_out = sitting_out
        self._objected = objected
        self._compliance = context.compliance
        self._rollback_wait_s = ROLLBACK_WAIT_S + sum(context.shape.weights) / ROLLBACK_BYTES_PER_S
        self.kept_results: Callable[[int], Sequence[BlobRef]] = lambda height: ()
        """Returns the results of the merge at a height, if the node keeps them."""
        self.votes = VoteCount(context)
        self.auditor = SumAuditor(context, ask=ask)
        self._proposers: dict[tuple[tuple[BlobRef, ...], tuple[str, ...]], set[PeerId]] = {}
        """For each record that this member objects to in the current round, those who have proposed it."""
        self._dropped_by: defaultdict[PeerId, set[PeerId]] = defaultdict(set)
        """For each voter, the proposers that have dropped its contribution since it was last in a merge."""
        self._rejects_merge_after = b""
        """The parent of the last round in which a record would have worsened this node's loss."""

    def loaded(self) -> None:
        self.votes.recount()

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.auditor.run)

    def expelled(self, members: Collection[PeerId]) -> set[PeerId]:
        blocked = self._compliance.stewardship.known.blocked - {self._swarm.local}
        return {peer for peer in members if peer in blocked or self._swarm.reputation.is_expelled(peer)}

    def awaits_rollback(self) -> bool:
        stewardship, rollback = self._compliance.stewardship, self._compliance.pending_rollback
        if rollback is None or self.holds(rollback) or not stewardship.is_rollback_supplied:
            return False
        assert stewardship.known.rollback is not None
        return stewardship.age_s(stewardship.known.rollback.decision) < self._rollback_wait_s

    def holds(self, rollback: RollBack) -> bool:
        return results_digest(self.kept_results(rollback.height)) == rollback.results

    async def check_assisted(self, record: MergeRecord, round_: MergeRound) -> dict[int, str | None]:
        faults = await self.auditor.assisted_faults(record, round_)
        return {partition: "equivocation" if is_wrong else None for partition, is_wrong in faults.items()}

    def on_invalid_request(self, peer: PeerId) -> None:
        self._objected(peer)

    def on_forged_record(self, proposer: PeerId, height: int, refused: RecordRefused) -> None:
        """Vote to block a voter instead of banning it. Only some members may have been sent the record, and their
        bans would keep them from summing with a member whose contribution the others still expect.
        """
        if proposer == self._swarm.local or proposer not in self.votes.voters():
            return
        if self._swarm.reputation.block(proposer, f"it proposed a forged record for merge {height}"):
            log.warning("forged record", peer=proposer, height=height, problem=refused.what)
            self._objected(proposer)
            raise CallRefused(refused.code, refused.what) from refused

    def accuse(self, evidence: WrongSum) -> None:
        self.auditor.accuse(evidence)

    def on_evidence(self, peer: PeerId, evidence: WrongSum) -> None:
        self.auditor.on_evidence(peer, evidence)

    def decided(self, branch: Sequence[CommittedRecord]) -> None:
        self._proposers.clear()
        self.votes.recount()
        included = {entry.peer for committed in branch for entry in committed.record.contributors}
        voters = self.votes.voters()
        for peer in [peer for peer in self._dropped_by if peer in included or peer not in voters]:
            del self._dropped_by[peer]
        if len(branch) == 1:
            self.auditor.sample(branch[0].record)

    def wanted_restore(self, round_: MergeRound) -> Restore | None:
        """Return the merge that the run is to return to or, if this node rejects the current one, its parent."""
        if (decided := self._compliance.pending_rollback) and self.holds(decided):
            holders = round_.members.intersection(self._swarm.alive())
            results = tuple(self.kept_results(decided.height))
            return Restore(
                decided.height, results, tuple(sorted(holders)), decided.point, decided.repairs or 0
            )
        rollback = self.votes.decided_rollback(self.kept_results)
        if rollback is None and self._rejects_merge_after == round_.parent:
            return Restore(round_.height - 1, round_.results, ())
        return rollback

    @contextlib.asynccontextmanager
    async def check_proposal(
        self, round_: MergeRound, request: MergeAccept, *, lists_present: bool
    ) -> AsyncIterator[None]:
        record, proposer = request.record, PeerId(request.ballot.proposer)
        restores = restored_height(record)
        is_wanted = self._is_wanted_restore(round_, record)
        if proposer == self._swarm.local and record.ballot != request.ballot:
            # These members have told this node that they accepted the record, which is as good as proposing it.
            self._note_proposers(record, map(PeerId, request.holders))
        if lists_present:
            self._object(record, proposer, "it lists a live member as absent")
        if restores and not is_wanted:
            self._object(record, proposer, f"this member does not want to return to merge {restores}")
        if self.expelled([PeerId(entry.peer) for entry in record.contributors]):
            self._object(record, proposer, "it includes a member that is blocked")
        if has_sums(record):
            await self._check_dropped(round_, record, proposer)
        yield
        if await self.auditor.doubts(record, round_):
            self._object(record, proposer, "one of its sums is wrong, or looks wrong and cannot be checked")
        # One of two members cannot outvote the other, so it lets the merge pass and keeps its own weights.
        is_pair = len(electorate(record, round_)) <= 2
        if record.combines and (kept := self._verdict_on(record.combines.branch)):
            if kept != record.combines.kept and not is_pair:
                self._object(record, proposer, "this member's held-out loss favors another combination")
        elif not is_wanted and await self._judge.worsens_loss(record, keep_own=is_pair) and not is_pair:
            if not round_.is_genesis:
                self._rejects_merge_after = round_.parent
            self._object(record, proposer, "it worsens this member's held-out loss")

    def _is_wanted_restore(self, round_: MergeRound, record: MergeRecord) -> bool:
        if self._compliance.is_rollback(record) or self.votes.has_decided(record):
            return True
        return restored_height(record) == round_.height - 1 and self._rejects_merge_after == round_.parent

    def _object(self, record: MergeRecord, proposer: PeerId, why: str) -> None:
        """Raise CallRefused, unless a majority has proposed the same results with the same electorate."""
        if not self._is_majority(self._note_proposers(record, [proposer])):
            log.info("objected to a merge", height=record.height, proposer=proposer, reason=why)
            self._objected(proposer)
            raise CallRefused("objection", f"merge {record.height} is refused: {why}")

    def _note_proposers(self, record: MergeRecord, peers: Iterable[PeerId]) -> set[PeerId]:
        """Add the voters among ``peers`` to those that insist on ``record``, and return all of them."""
        key = tuple(record.results), tuple(record.absent)
        if key not in self._proposers and len(self._proposers) >= OBJECTIONS_MAX:
            del self._proposers[min(self._proposers, key=lambda each: len(self._proposers[each]))]
        proposers = self._proposers.setdefault(key, set())
        proposers.update(self.votes.voters().intersection(peers))
        return proposers

    def _is_majority(self, proposers: set[PeerId]) -> bool:
        failing = self._non_voters.seen_failing(ABSENT_PERIODS * self._period_s) - {self._swarm.local}
        live = self.votes.voters().intersection(self._swarm.alive()) - failing
        return len(proposers) >= quorum(
            [peer for peer in live if not self._swarm.reputation.is_expelled(peer)]
        )

    async def _check_dropped(self, round_: MergeRound, record: MergeRecord, proposer: PeerId) -> None:
        """Raise CallRefused if ``record`` drops the contributions of too many voters that were ready to give one.

        A faulty member could offer to the acceptors and withhold from proposers. So a member is not missed once a
        majority of proposers has dropped it, or if this node has banned or blocked it.
        """
        voters, reputation = round_.voters(record.absent), self._swarm.reputation
        tolerated = (len(voters) - 1) // DROPPED_DIVISOR
        missing = voters.difference(PeerId(entry.peer) for entry in record.contributors)
        if len(missing) <= max(tolerated, 0):
            return
        expected = [
            peer
            for peer in sorted(missing.intersection(self._swarm.alive()).difference(self._sitting_out()))
            if not reputation.is_banned(peer) and peer not in reputation.block_list
        ]
        if len([peer for peer in expected if not self._is_majority(self._dropped_by[peer])]) <= tolerated:
            return
        offered = await self._offered(round_, expected)
        for peer in offered:
            self._dropped_by[peer].update({proposer} & self.votes.voters())
        dropped = [peer for peer in offered if not self._is_majority(self._dropped_by[peer])]
        if len(dropped) > tolerated:
            self._object(
                record, proposer, f"it drops the contributions of {len(dropped)} of {len(voters)} members"
            )

    async def _offered(self, round_: MergeRound, peers: Sequence[PeerId]) -> list[PeerId]:
        """Return those of ``peers`` that have contributed to ``round_``, or were not even called."""
        offered = []

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(GossamerError):
                reply = await self._ask(peer, WantOffer(parent=round_.parent), OFFER_TIMEOUT_S)
                if not isinstance(reply, MergeOffer) or reply.contribution is not None:
                    offered.append(peer)

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return offered
