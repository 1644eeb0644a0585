"""The proposer's state machine for one ballot (docs/PROTOCOL.md, "Ballots"). It does no I/O.

Each public method handles an event and returns effects for ``gossip.merge.rounds.attempt`` to execute. Requests go to
the proposer itself too. Effects carry a *stage* number, so that late replies and deadlines can be ignored.

The phases are *calling* (Paxos phase 1), *planning* (the all-reduce) and *accepting* (Paxos phase 2). A plan
that fails is repeated without the contributors at fault, so the list shrinks until every partition has a sum.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.messages import (
    HOLDERS_MAX,
    AcceptedRecord,
    Acknowledgement,
    Ballot,
    CommittedRecord,
    MergeAccept,
    MergeCall,
    MergeOffer,
    MergePlan,
    MergeRecord,
    MergeResults,
    Nack,
    PartitionResult,
    PrefetchResults,
    SignedContribution,
    SumsSignature,
)
from gossamer.gossip.merge.paxos.assistants import choose_assistants
from gossamer.gossip.merge.paxos.effects import (
    AssistantsFailed,
    AttemptFailed,
    AwaitStragglers,
    InspectResults,
    ProposerEffect,
    PublishEvidence,
    RecomputeSum,
    ReportPeer,
    RoundDecided,
    SendRequest,
    StartTimer,
)
from gossamer.gossip.merge.paxos.sums import PlanSums
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.combination import Combined, combining_record
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    Restore,
    can_decide,
    check_acknowledgement,
    check_contributions,
    check_sums,
    electorate,
    input_bytes,
    next_dispersion,
    next_left_out,
    next_review,
    next_roster,
    next_work,
    quorum,
    record_hash,
    require,
)
from gossamer.gossip.merge.rules.stewards import point_with
from gossamer.gossip.merge.rules.validation import check_record
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

OWNER_MARGIN = 0.8
"""The share of the proposer's timeout that owners get, so that they can report missing inputs before it expires."""
CALLS_MAX = 4
"""Limit on the calls to one member in one attempt. A member that is still adopting the previous merge answers
without a contribution, so with a single call a slow member would miss every merge in a fast series.
"""

SelectAbsent = Callable[[Collection[PeerId]], Collection[PeerId]]
"""Selects the members that are not waited for, because they have departed or have long been silent."""


class Promises:
    """The promises that a proposer has collected for one ballot, whose electorate is ``voters``."""

    def __init__(self, round_: MergeRound, voters: frozenset[PeerId], select_absent: SelectAbsent) -> None:
        self.promised_by: set[PeerId] = set()
        self.accepted: dict[PeerId, AcceptedRecord] = {}
        """Previously accepted records, by the member that reported them."""
        self._round = round_
        self._voters = voters
        self._select_absent = select_absent

    def to_propose_again(self) -> AcceptedRecord | None:
        """Return the accepted record to propose again, or None if the proposer is free to make a new one.

        As in Paxos, this is the record with the highest ballot among those that may have been decided. If a
        quorum has promised without having accepted a record, that record is not decided and never will be. It
        is then not binding, and a single member may have forged it.

        If no record is binding, but so many members have accepted one that a new record would find no quorum,
        the record with the most acceptors is returned.
        """
        viable = [a for a in self.accepted.values() if not self._is_abandoned(a.record)]
        binding = [a for a in viable if not self._is_quorum_without(self.acceptors(a.record), a.record)]
        if binding:
            return max(binding, key=lambda a: a.ballot)
        useful = [a for a in viable if not self._is_quorum_without(self.accepted, a.record)]
        return max(useful, key=lambda a: (len(self.acceptors(a.record)), a.ballot), default=None)

    def _is_quorum_without(self, acceptors: Collection[PeerId], record: MergeRecord) -> bool:
        """Return whether the members that promised, excluding ``acceptors``, are a quorum for ``record``."""
        members = electorate(record, self._round)
        return len((self.promised_by & members).difference(acceptors)) >= quorum(members)

    def acceptors(self, record: MergeRecord) -> list[PeerId]:
        return [peer for peer, accepted in self.accepted.items() if accepted.record == record]

    def _is_abandoned(self, record: MergeRecord) -> bool:
        """Return whether too many voters of ``record`` are gone for it ever to be decided.

        A record's electorate is fixed, so proposing it again would block the survivors forever. Only members outside
        this attempt's electorate count as gone. If they decided the record before they left, they are on another
        branch, as after a long network partition, and ``gossip.merge.history.catch_up`` reunites the two.
        """
        members = electorate(record, self._round)
        return not can_decide(members, self._select_absent(members - self._voters))


@dataclass(frozen=True, slots=True)
class Liveness:
    alive: Collection[PeerId]
    absent: Collection[PeerId]
    """The members to leave out of the electorate."""
    select_absent: SelectAbsent
    slow: Collection[PeerId] = ()
    """The members that are expected to answer most calls without a contribution."""
    witnesses: Collection[PeerId] = ()
    """A sole voter briefly waits for one of these to store the results, or they would disappear with that voter."""
    behind: Collection[PeerId] = ()
    """The members that are catching up. Their downloads may delay even a refusal, so only a quorum waits for them."""
    suspended: Collection[PeerId] | None = None
    """The newcomers that may not be assistants, or None if none may."""


class Proposal:
    """One proposer's attempt to decide a round, under one ballot.

    With ``restore``, it proposes the results of an earlier merge instead of an average, and with ``combined``, those
    of two branches. A new record carries ``decisions``.
    """

    def __init__(
        self,
        *,
        round_: MergeRound,
        ballot: Ballot,
        point: int,
        liveness: Liveness,
        shape: MergeShape,
        timeouts: MergeTimeouts,
        signer: Signer,
        restore: Restore | None = None,
        combined: Combined | None = None,
        decisions: Decisions | None = None,
    ) -> None:
        self._decisions = decisions or round_.decisions_under(shape.rules)
        self.round = round_
        self._restore = restore
        self._combined = combined
        self._ballot = ballot
        self._point = point
        self._alive = frozenset(liveness.alive)
        self._expected = self._alive.difference(liveness.behind)
        self._slow = frozenset(liveness.slow)
        self._suspended = liveness.suspended
        self._witnesses = frozenset(liveness.witnesses)
        self._absent = sorted(liveness.absent)
        self._shape = shape
        self._moved = shape.partitions_to_merge(
            round_.point, point, height=round_.height, points=round_.points
        )
        self._timeouts = timeouts
        self._signer = signer

        self._phase: Literal["calling", "planning", "accepting", "over"] = "calling"
        self._stage = 0
        self._awaited: set[PeerId] = set()
        """The members whose replies the current phase waits for."""
        self._voters = round_.voters(self._absent) or self._alive
        self.called = self._alive | self._voters
        self.interrupted_voters: frozenset[PeerId] = frozenset()
        """The electorate of the record that has to be proposed again, if there is one."""
        self._nack_ballot: Ballot | None = None

        self._call = MergeCall(
            parent=round_.parent, height=round_.height, point=point, ballot=ballot, absent=list(self._absent)
        )
        self._calls_answered: Counter[PeerId] = Counter()
        self._promises = Promises(round_, self._voters, liveness.select_absent)
        self._offers: dict[PeerId, SignedContribution] = {}

        self._sums: PlanSums | None = None
        self._has_most_sums = False
        self._inspected: MergeRecord | None = None
        """The record whose results are being validated."""
        self._record: MergeRecord | None = None
        self._record_hash = b""
        self._acknowledgements: dict[PeerId, Acknowledgement] = {}

    # --- events -----------------------------------------------------------------------------------------------

    def start(self) -> list[ProposerEffect]:
        # Members believed dead may still vote, but are not waited for once there is a quorum without them.
        self._awaited = set(self.called)
        return [*self._ask(sorted(self.called), self._call), StartTimer(self._stage, self._timeouts.call_s())]

    def on_reply(self, peer: PeerId, stage: int, reply: object) -> list[ProposerEffect]:
        """Handle a reply. ``reply`` is None if the request was refused or failed."""
        if not self.awaits(peer, stage):
            return []
        self._awaited.discard(peer)
        try:
            match self._phase, reply:
                case "calling", MergeOffer():
                    self._take_offer(peer, reply)
                    if reply.contribution is None and self._should_call_again(peer):
                        self._awaited.add(peer)
                        return self._ask([peer], self._call)
                case "planning", MergeResults() if self._sums is not None:
                    self._take_sums(self._sums, peer, reply)
                case "accepting", Acknowledgement():
                    self._take_acknowledgement(peer, reply)
                case _, Nack():
                    self._nack_ballot = max(reply.ballot, self._nack_ballot or reply.ballot)
        except RecordRefused as refused:
            return [ReportPeer(peer, refused.code, refused.what), *self._advance()]
        return self._advance()

    def on_deadline(self, stage: int) -> list[ProposerEffect]:
        if stage != self._stage:
            return []
        if self._phase == "calling" and self._awaited & self._expected:
            self._timeouts.reset_calls()
        self._awaited.clear()
        return self._advance()

    def awaits(self, peer: PeerId, stage: int) -> bool:
        return stage == self._stage and peer in self._awaited

    def on_recomputed(self, partition: int, result: PartitionResult | None) -> list[ProposerEffect]:
        """Handle the local sum of a disputed partition. ``result`` is None if it could not be computed."""
        sums = self._sums
        if self._phase != "planning" or sums is None or partition not in sums.disputed():
            return []
        if result is None:
            return self._fail(f"members disagree about partition {partition}, and recomputing it here failed")
        if not sums.resolve(partition, result):
            return []
        reports = [
            ReportPeer(owner, "equivocation", f"a wrong sum for partition {partition}")
            for owner, partition in sums.wrong_sums()
        ]
        if not self._shape.rules.robust:
            return [*reports, *self._propose_sums(sums)]
        # A record needs the signatures of all its owners, so the plan is repeated without those that erred.
        liars = {owner for owner, _ in sums.wrong_sums()}
        again = self._plan_unassisted(sums, sums.without(liars), liars, has_lied=True)
        return [*reports, *map(PublishEvidence, sums.evidence()), *again]

    def on_inspected(self, record: MergeRecord, faults: Mapping[int, str | None]) -> list[ProposerEffect]:
        """Handle the validation of the results of ``record``.

        ``faults`` maps each bad partition to a refusal code, or to None if its result was unavailable. The owners of
        these partitions are dropped from the next plan, and those with a refusal code are also reported.
        """
        sums = self._sums
        if record is not self._inspected or sums is None:
            return []
        self._inspected = None
        if not faults:
            return self._propose(record, holders=[])
        dropped: set[PeerId] = set()
        failed: set[PeerId] = set()
        reports: list[ProposerEffect] = []
        for partition, code in sorted(faults.items()):
            authors = sums.authors(partition)
            failed.update(authors)
            dropped.update(peer for peer in authors if code is not None or peer not in sums.assistants)
            if code is not None:
                what = f"an invalid sum for partition {partition}"
                reports += [ReportPeer(peer, code, what) for peer in authors]
        return [*reports, *self._plan_unassisted(sums, sums.without(dropped), failed, has_lied=bool(reports))]

    # --- calling ----------------------------------------------------------------------------------------------

    def _take_offer(self, peer: PeerId, offer: MergeOffer) -> None:
        if offer.contribution is not None:
            require(offer.contribution.peer == peer, "malformed", "a contribution in another peer's name")
            run, parent = self.round.run, self.round.parent
            check_contributions(run, parent, [offer.contribution], self._moved, self._shape, self._signer)
        if offer.accepted is not None:
            proposed, accepted = offer.accepted.record.ballot, offer.accepted.ballot
            # Proposing a record with such a ballot again would get this proposer reported.
            require(proposed <= accepted < self._ballot, "malformed", "a record accepted in the future")
            check_record(offer.accepted.record, self.round, self._shape, self._signer)
            self._promises.accepted[peer] = offer.accepted
        if offer.contribution is not None and peer not in self._decisions.blocked.union(self._absent):
            self._offers[peer] = offer.contribution
        self._promises.promised_by.add(peer)
        self._calls_answered[peer] += 1

    def _should_call_again(self, peer: PeerId) -> bool:
        """Return whether to call ``peer`` again for its contribution. A re-proposed record needs none."""
        expected = peer in self._alive and peer not in self._slow and self._combined is None
        return expected and self._calls_answered[peer] < CALLS_MAX and not self._promises.accepted

    def _end_call(self) -> list[ProposerEffect]:
        if (accepted := self._promises.to_propose_again()) is not None:
            # That record's electorate may differ from this attempt's. Unless a quorum of it has promised too,
            # it may have decided another record under a ballot in between.
            members = self.interrupted_voters = electorate(accepted.record, self.round)
            promised, needed = len(self._promises.promised_by & members), quorum(members)
            if promised < needed:
                return self._fail(
                    f"{needed} members must take part to finish an interrupted merge, and {promised} answered"
                )
            holders = sorted(self._promises.acceptors(accepted.record))[:HOLDERS_MAX]
            return self._propose(accepted.record, holders)
        if self._combined is not None:
            record = combining_record(
                self.round,
                self._combined,
                self._shape.rules,
                ballot=self._ballot,
                founders=self._alive,
                absent=self._absent,
            )
            return self._propose(replace(record, decisions=self._decisions.entries or UNSET), holders=[])
        offers = [self._offers[peer] for peer in sorted(self._offers)]
        if self._restore is None or not offers:
            return self._plan(offers, self._assistants_among(offers))
        record = self._new_record(offers, self._restore.results, updates=[])
        review = next_review(
            self.round,
            offers,
            record.roster,
            restores=self._restore.height,
            by_steward=self._restore.point is not None,
            repairs=self._restore.repairs,
            rotation=self._shape.rules.agreed_rotation,
        )
        point = record.point if self._restore.point is None else min(self._restore.point, record.point)
        return self._propose(replace(record, review=review, point=point), self._restore.holders[:HOLDERS_MAX])

    # --- planning ---------------------------------------------------------------------------------------------

    def _assistants_among(self, offers: Sequence[SignedContribution]) -> list[PeerId]:
        """The proposer needs an update of its own to judge their sums. The final merge waits for every owner."""
        has_trained = any(each.peer == self._signer.peer and each.weight > 1 for each in offers)
        if self._suspended is None or not has_trained or self._shape.rules.is_last_point(self._point):
            return []
        return choose_assistants(self.round, offers, self._shape, self._suspended)

    def _plan_unassisted(
        self,
        failed: PlanSums,
        contributors: list[SignedContribution],
        at_fault: set[PeerId],
        *,
        has_lied: bool = False,
    ) -> list[ProposerEffect]:
        assistants = frozenset(at_fault.intersection(failed.assistants))
        return [*([AssistantsFailed(assistants, has_lied)] if assistants else []), *self._plan(contributors)]

    def _plan(
        self, contributors: list[SignedContribution], assistants: Sequence[PeerId] = ()
    ) -> list[ProposerEffect]:
        if not contributors and self._sums is not None:
            return self._fail(
                "every contribution was refused or did not arrive, as when the learning rate is far too high"
            )
        if not contributors:
            return self._fail("no member's weights were available", is_routine=True)
        self._phase = "planning"
        self._stage += 1
        self._sums = PlanSums(
            contributors, round_=self.round, moved=self._moved, shape=self._shape, assistants=assistants
        )
        self._awaited = self._sums.owners()
        self._has_most_sums = False
        wait_s = self._timeouts.transfer_s_max
        plan = MergePlan(
            parent=self.round.parent,
            ballot=self._ballot,
            contributors=contributors,
            timeout_s=OWNER_MARGIN * wait_s,
            assistants=[*assistants] or UNSET,
        )
        return [*self._ask(sorted(self._awaited), plan), StartTimer(self._stage, wait_s)]

    def _take_sums(self, sums: PlanSums, owner: PeerId, reply: MergeResults) -> None:
        if self._shape.rules.robust:
            signature = SumsSignature(peer=owner, signature=reply.signature or bytes(64))
            check_sums(self.round, sums.contributors, reply.results, signature, self._signer)
        sums.add_report(owner, reply)

    def _plan_progress(self, sums: PlanSums) -> list[ProposerEffect]:
        if not self._awaited:
            return self._end_plan(sums)
        if self._has_most_sums or not sums.has_most_reports(self._awaited):
            return []
        self._has_most_sums = True
        return [AwaitStragglers(self._stage, tuple(sorted(self._awaited)), input_bytes(sums.contributors))]

    def _end_plan(self, sums: PlanSums) -> list[ProposerEffect]:
        if not sums.is_complete():
            contributors = sums.next_contributors()
            if failed := sums.failed_assistants():
                return self._plan_unassisted(sums, contributors, failed)
            return self._plan(contributors, self._assistants_among(contributors) if sums.assistants else ())
        if disputed := sums.disputed():
            self._stage += 1
            return [RecomputeSum(partition, tuple(sums.contributors)) for partition in disputed]
        return self._propose_sums(sums)

    def _new_record(
        self, contributors: list[SignedContribution], results: Sequence[BlobRef], *, updates: list[BlobRef]
    ) -> MergeRecord:
        peers = [contribution.peer for contribution in contributors]
        record = MergeRecord(
            run=self.round.run,
            parent=self.round.parent,
            height=self.round.height,
            point=point_with(self._point, self.round, self._decisions, self._shape.rules),
            ballot=self._ballot,
            contributors=contributors,
            results=list(results),
            moved=list(self._moved),
            updates=updates,
            roster=next_roster(self.round, peers, self._alive, self._absent, self._shape.rules),
            absent=list(self._absent),
            participants_total=self.round.participants_total + len(contributors),
            work=next_work(self.round, contributors, self._shape.rules),
            decisions=self._decisions.entries or UNSET,
        )
        return replace(record, left_out=next_left_out(record, self.round))

    def _propose_sums(self, sums: PlanSums) -> list[ProposerEffect]:
        new_results = sums.results()
        results = dict(enumerate(self.round.results))
        results |= {result.partition: result.blob for result in new_results}
        record = self._new_record(
            sums.contributors,
            [results[partition] for partition in sorted(results)],
            updates=[result.update for result in new_results if result.update is not None],
        )
        record = replace(record, dispersion=next_dispersion(self.round, sums.dispersion(), self._shape.rules))
        if self._shape.rules.robust:
            verdicts = [result.verdict for result in new_results if result.verdict]
            review = next_review(
                self.round,
                sums.contributors,
                record.roster,
                verdicts=verdicts,
                signatures=sums.signatures(),
                assistants=sums.assistants,
                rotation=self._shape.rules.agreed_rotation,
            )
            record = replace(record, review=review)
        self._stage += 1
        self._inspected = record
        # The others prefetch during validation, so that their transfers overlap with the proposer's.
        prefetch = PrefetchResults(
            ballot=self._ballot, record=record, timeout_s=OWNER_MARGIN * self._timeouts.transfer_s_max
        )
        others = self._accept_recipients(record) - {self._signer.peer}
        return [*self._ask(sorted(others), prefetch), InspectResults(record)]

    # --- accepting --------------------------------------------------------------------------------------------

    def _propose(self, record: MergeRecord, holders: Sequence[PeerId]) -> list[ProposerEffect]:
        self._phase = "accepting"
        self._stage += 1
        self._record, self._record_hash = record, record_hash(record)
        self._voters = electorate(record, self.round)
        witnesses = self._witnesses_of(record)
        self._awaited = set(self._voters | witnesses)
        wait_s = self._timeouts.transfer_s_max
        accept = MergeAccept(
            ballot=self._ballot,
            record=record,
            holders=list(holders),
            disputed=self._sums.disputed() if self._sums is not None else [],
            timeout_s=OWNER_MARGIN * wait_s,
        )
        effects = [
            *self._ask(sorted(self._accept_recipients(record)), accept),
            StartTimer(self._stage, wait_s),
        ]
        if witnesses:
            effects.append(
                AwaitStragglers(self._stage, tuple(sorted(witnesses)), input_bytes(record.contributors))
            )
        return effects

    def _witnesses_of(self, record: MergeRecord) -> frozenset[PeerId]:
        voters = electorate(record, self.round)
        return self._witnesses - voters if len(voters) == 1 else frozenset()

    def _accept_recipients(self, record: MergeRecord) -> frozenset[PeerId]:
        return (
            electorate(record, self.round)
            | {PeerId(c.peer) for c in record.contributors}
            | self._witnesses_of(record)
        )

    def _take_acknowledgement(self, peer: PeerId, acknowledgement: Acknowledgement) -> None:
        require(acknowledgement.peer == peer, "malformed", "an acknowledgement in another peer's name")
        check_acknowledgement(acknowledgement, self.round.run, self._record_hash, self._ballot, self._signer)
        if peer in self._voters:
            self._acknowledgements[peer] = acknowledgement
        else:
            self._awaited &= self._voters  # One witness is enough.

    # --- all phases -------------------------------------------------------------------------------------------

    def _ask(
        self, peers: Iterable[PeerId], request: MergeCall | MergePlan | PrefetchResults | MergeAccept
    ) -> list[ProposerEffect]:
        return [SendRequest(peer, request, self._stage) for peer in peers]

    def _advance(self) -> list[ProposerEffect]:
        match self._phase:
            case "calling":
                return self._call_progress()
            case "planning" if self._sums is not None:
                return self._plan_progress(self._sums)
            case "accepting":
                return self._accept_progress()
            case _:
                return []

    def _call_progress(self) -> list[ProposerEffect]:
        promised, needed = len(self._promises.promised_by & self._voters), quorum(self._voters)
        if promised >= needed and not self._awaited & self._expected:
            return self._end_call()
        if len((self._promises.promised_by | self._awaited) & self._voters) < needed:
            return self._fail(
                f"{needed} of {len(self._voters)} members must take part, and {promised} answered"
            )
        return []

    def _accept_progress(self) -> list[ProposerEffect]:
        acknowledged, needed = len(self._acknowledgements), quorum(self._voters)
        if acknowledged >= needed and self._awaited <= self._voters:
            assert self._record is not None
            self._phase = "over"
            acks = [self._acknowledgements[peer] for peer in sorted(self._acknowledgements)]
            committed = CommittedRecord(record=self._record, ballot=self._ballot, acknowledgements=acks)
            return [RoundDecided(committed)]
        if acknowledged + len(self._awaited & self._voters) < needed:
            return self._fail(f"{needed} members must accept the result, and {acknowledged} did")
        return []

    def _fail(self, why: str, *, is_routine: bool = False) -> list[ProposerEffect]:
        self._phase = "over"
        self._stage += 1
        return [AttemptFailed(why, self._nack_ballot, is_routine)]
