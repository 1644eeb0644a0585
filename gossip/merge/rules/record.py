"""The rules of the merge chain as pure functions, which all members must compute identically.

A round is one instance of single-decree Paxos, and its *electorate* is the parent's roster minus the absent
members (docs/PROTOCOL.md, "Rounds and electorates"). Members may disagree about who is absent, so the chain
can fork: in a long network partition the quorums of two electorates need not intersect, and a record that was
*abandoned* because its voters fell silent may have been decided by them. ``gossip.merge.history.catch_up`` reunites
the two sides when they meet.
"""

import itertools
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

from blake3 import blake3
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from gossamer.common.cbor import encode
from gossamer.common.errors import GossamerError
from gossamer.common.size_policy import SizePolicy
from gossamer.gossip.merge.messages import (
    LEFT_OUT_MEMBERS_MAX,
    Acknowledgement,
    AcknowledgementClaim,
    Ballot,
    BranchHead,
    CommittedRecord,
    Contribution,
    ContributionClaim,
    MemberWork,
    MergeRecord,
    PartitionResult,
    Review,
    RosterEntry,
    SignedContribution,
    Standing,
    SumsClaim,
    SumsSignature,
    Verdict,
)
from gossamer.gossip.merge.rules import work
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.standings import admitted, next_standings
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.decisions import Decisions, plan_among
from gossamer.gossip.stewards.messages import Decision
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

ROSTER_ROUNDS = 3
"""A member leaves the roster when its last contribution is more than this many rounds old."""
FIXED_OWNERS_MAX = 8
"""With more contributors than a model has partitions, ownership has to rotate to spread the traffic."""
REPAIR_RATE_FACTOR = 0.5
"""Each repair of a loss spike multiplies the learning rate by this factor."""
CONTRIBUTION_PURPOSE = "gossamer/contribution/1"
SUMS_PURPOSE = "gossamer/sums/1"
ACKNOWLEDGEMENT_PURPOSE = "gossamer/merge-acknowledgement/1"


class RecordRefused(GossamerError):
    """A record, contribution or commit breaks a rule. ``code`` is the offense counted against the sender."""

    def __init__(self, code: str, what: str) -> None:
        super().__init__(what)
        self.code = code


def genesis_hash(run: bytes) -> bytes:
    """Return the parent of a run's first record: BLAKE3("gossamer/genesis/1" || 0x00 || run id)."""
    return blake3(b"gossamer/genesis/1\x00" + run).digest()


def record_hash(record: MergeRecord) -> bytes:
    """Return BLAKE3 over the record's canonical bytes. The hash is cached on the record."""
    cache = vars(record)
    if "hash" not in cache:
        cache["hash"] = blake3(encode(record)).digest()
    return cache["hash"]  # type: ignore[no-any-return]


@dataclass(frozen=True)
class MergeRound:
    """One slot of consensus: the facts from the parent record that the next record must build on."""

    run: bytes
    parent: bytes
    height: int
    """Height of the record that this round decides. The first is 1, and a combination may skip heights."""
    point: int
    """The parent's merge point, a lower bound for this round's."""
    roster: tuple[RosterEntry, ...]
    """Empty at genesis, unless the run follows a ``ChangePlan``."""
    participants_total: int
    results: tuple[BlobRef, ...] = ()
    """The parent's results; empty at genesis."""
    standings: tuple[Standing, ...] = ()
    dispersion: int | UnsetType = UNSET
    rollback_height: int = 0
    work: tuple[MemberWork, ...] = ()
    left_out: tuple[str, ...] = ()
    decisions: tuple[Decision, ...] = ()
    repairs: int = 0

    @classmethod
    def genesis(cls, run: bytes) -> MergeRound:
        return cls(run, genesis_hash(run), 1, 0, (), 0)

    @classmethod
    def after(cls, record: MergeRecord) -> MergeRound:
        return cls(
            record.run,
            record_hash(record),
            record.height + 1,
            record.point,
            tuple(record.roster),
            record.participants_total,
            tuple(record.results),
            tuple(record.review.standings) if record.review else (),
            record.dispersion,
            rollback_height_of(record),
            tuple(record.work or ()),
            tuple(record.left_out or ()),
            record.decisions or (),
            repairs_of(record),
        )

    @cached_property
    def head(self) -> BranchHead:
        """The parent, as the head of a branch."""
        return BranchHead(
            record=self.parent,
            height=self.height - 1,
            point=self.point,
            participants_total=self.participants_total,
            results=list(self.results),
            work=list(self.work),
            repairs=self.repairs or UNSET,
            points=self.points or UNSET,
        )

    @cached_property
    def points(self) -> int:
        """The last merge point if the parent names a later plan, and otherwise 0."""
        return plan.points if (plan := plan_among(self.decisions)) else 0

    @property
    def is_genesis(self) -> bool:
        return self.height == 1

    @cached_property
    def members(self) -> frozenset[PeerId]:
        """The whole roster."""
        return self.voters(absent=())

    def decisions_under(self, rules: MergeRules) -> Decisions:
        return Decisions(self.run, rules.stewards, self.decisions, rules.first_run, rules.founder)

    def voters(self, absent: Collection[str]) -> frozenset[PeerId]:
        """Return the roster without ``absent``. If this is empty, the record has to name its own electorate."""
        return frozenset(PeerId(entry.peer) for entry in self.roster if entry.peer not in absent)


@dataclass(frozen=True, slots=True)
class Restore:
    """An earlier merge to return to, and the members that have its results."""

    height: int
    results: tuple[BlobRef, ...]
    holders: tuple[PeerId, ...]
    point: int | None = None
    """The merge point to return to, if this is a steward's rollback."""
    repairs: int = 0
    """If this repairs a loss spike, the number of repairs including it."""


def electorate(record: MergeRecord, round_: MergeRound) -> frozenset[PeerId]:
    """Return the members whose acknowledgements decide ``record``."""
    named = (PeerId(entry.peer) for entry in record.roster)
    return round_.voters(record.absent) or frozenset(named).difference(map(PeerId, record.absent))


def restored_height(record: MergeRecord) -> int:
    """Return the height of the merge whose results ``record`` repeats, or 0 if it averages its contributions."""
    return record.review.restores if record.review else 0


def rollback_height_of(record: MergeRecord | None) -> int:
    return record.review.rollback_height if record and record.review else 0


def repairs_of(record: MergeRecord | None) -> int:
    return (record.review.repairs or 0) if record and record.review else 0


def rate_factor(repairs: int) -> float:
    """Return the share of the spec's learning rate that is in force after this many ``repairs``."""
    return REPAIR_RATE_FACTOR**repairs


def has_sums(record: MergeRecord) -> bool:
    """Return whether owners have summed the results, instead of their coming from earlier merges."""
    return not (record.combines or restored_height(record))


def update_of(record: MergeRecord, partition: int) -> BlobRef | None:
    """Return the update that leads to a partition's result, or None if it is unchanged or replaced."""
    if record.updates and partition in record.moved:
        return record.updates[record.moved.index(partition)]
    return None


def included_members(record: MergeRecord) -> list[str]:
    """Return the contributors or, for a combination, all members that have contributed to either branch."""
    if record.combines:
        return [entry.peer for entry in record.work or ()]
    return [contribution.peer for contribution in record.contributors]


def tokens_of(peer: str, records: Sequence[CommittedRecord]) -> int:
    summed = [committed.record for committed in records if has_sums(committed.record)]
    return sum(each.weight for record in summed for each in record.contributors if each.peer == peer)


def quorum(members: Collection[PeerId]) -> int:
    return len(members) // 2 + 1


def can_decide(members: frozenset[PeerId], gone: Collection[PeerId]) -> bool:
    return len(members.difference(gone)) >= quorum(members)


def next_roster(
    round_: MergeRound,
    contributors: Collection[str],
    founders: Collection[str] = (),
    absent: Collection[str] = (),
    rules: MergeRules | None = None,
) -> list[RosterEntry]:
    """Return the roster for the round after ``round_``: the members that contributed recently.

    Normally it depends only on the parent's roster and the contributors. If no voter is left, at genesis or because all
    are ``absent``, the ``founders`` (the live members) join it too, whether or not they contribute.

    Under robust ``rules``, a member must also be absent to leave the roster, so that a proposer cannot shrink the
    electorate by ignoring members. A steward need not earn its place.
    """
    last_height = {} if round_.voters(absent) else dict.fromkeys(founders, round_.height - 1)
    last_height |= {entry.peer: entry.last_height for entry in round_.roster}
    if rules and rules.earns_vote:
        newcomers = set(contributors).difference(last_height, round_.decisions_under(rules).stewards)
        entering = admitted(
            round_.standings,
            newcomers,
            height=round_.height,
            proven=rules.weighting.proven(round_.standings),
            rotation=rules.agreed_rotation,
        )
        contributors = set(contributors) - newcomers.difference(entering)
    last_height |= dict.fromkeys(contributors, round_.height)
    return [
        RosterEntry(peer=peer, last_height=height)
        for peer, height in sorted(last_height.items())
        if round_.height - height <= ROSTER_ROUNDS or (rules and rules.robust and peer not in absent)
    ]


def may_begin_fork(round_: MergeRound, absent: Collection[str]) -> bool:
    """Return whether the ``absent`` voters may decide ``round_`` elsewhere, and no earlier record has left them out."""
    is_minority = len(round_.voters(absent)) < quorum(round_.members)
    return is_minority and not set(absent).issubset(round_.left_out)


def next_left_out(record: MergeRecord, round_: MergeRound) -> list[str] | UnsetType:
    """Return the ``left_out`` of ``record``: the members that may be on a branch with a better claim to the run.

    These are the absent voters, if the others are no majority. If none remains, the newcomers that have contributed
    recently count too, because they may elect themselves elsewhere.
    """
    peers = list(round_.left_out)
    remaining = round_.voters(record.absent)
    if not remaining:
        recent = [each for each in round_.standings if round_.height - each.last_height <= ROSTER_ROUNDS]
        peers += [each.peer for each in recent if each.streak]
    if len(remaining) < quorum(round_.members):
        peers += record.absent
    present = {each.peer for each in record.contributors}.union(electorate(record, round_) - remaining)
    return [peer for peer in dict.fromkeys(peers) if peer not in present][-LEFT_OUT_MEMBERS_MAX:] or UNSET


def next_review(
    round_: MergeRound,
    contributors: Sequence[SignedContribution],
    roster: Sequence[RosterEntry],
    *,
    verdicts: Sequence[Verdict] = (),
    signatures: Sequence[SumsSignature] = (),
    restores: int = 0,
    by_steward: bool = False,
    repairs: int = 0,
    rotation: int = 1,
    assistants: Sequence[str] = (),
) -> Review:
    """Return the review of a record. Restoring the parent only rejects this merge, unless a steward has decided it."""
    is_rollback = by_steward or 0 < restores < round_.height - 1
    averaged, voters = () if restores else contributors, {entry.peer for entry in roster}
    return Review(
        verdicts=list(verdicts),
        signatures=list(signatures),
        standings=next_standings(
            round_.standings, averaged, verdicts, height=round_.height, roster=voters, rotation=rotation
        ),
        rollback_height=round_.height if is_rollback else round_.rollback_height,
        restores=restores,
        repairs=max(round_.repairs, repairs) or UNSET,
        assistants=list(assistants) or UNSET,
    )


def ranking(parent: bytes, members: Collection[PeerId]) -> list[PeerId]:
    """Return ``members`` in proposing order: by BLAKE3(parent || peer), lowest first."""
    return sorted(members, key=lambda peer: blake3(parent + peer.encode()).digest())


def owners(
    parent: bytes,
    contributors: Sequence[str],
    partitions: int,
    replicas: int,
    usual: Sequence[Sequence[PeerId]] = (),
) -> list[list[PeerId]]:
    """Return the contributors that sum each partition. Those among its ``usual`` owners keep it.

    Each partition goes to the least loaded contributors, with ties broken by the highest BLAKE3(parent ||
    partition || peer), as in rendezvous hashing. Load comes first because a merge is as slow as its busiest
    owner.
    """
    kept = tuple(tuple(peer for peer in peers if peer in contributors) for peers in usual)
    return list(map(list, _dealt(parent, frozenset(contributors), replicas, kept or ((),) * partitions)))


@lru_cache(maxsize=16)  # Every phase of a merge asks again.
def _dealt(
    parent: bytes, contributors: frozenset[str], replicas: int, kept: tuple[tuple[PeerId, ...], ...]
) -> list[list[PeerId]]:
    copies, chosen = min(replicas, len(contributors)), list(map(list, kept))
    load: Counter[str] = Counter(itertools.chain.from_iterable(chosen))
    for partition, peers in enumerate(chosen):
        if len(peers) < copies:
            salt, others = parent + partition.to_bytes(4, "big"), contributors.difference(peers)
            ranked = sorted(others, key=lambda peer: blake3(salt + peer.encode()).digest(), reverse=True)
            ranked.sort(key=lambda peer: load[peer])
            load.update(added := ranked[: copies - len(peers)])
            peers.extend(map(PeerId, added))
    return chosen


def owners_in(
    round_: MergeRound,
    contributors: Sequence[Contribution],
    shape: MergeShape,
    assistants: Sequence[str] = (),
) -> dict[int, list[PeerId]]:
    """Map each partition that ``contributors`` cover to those of them that sum it in ``round_``.

    In a robust run, the choice depends on the height instead of the parent's hash, which its proposer could vary
    until its accomplices own a partition. A large model's unchecked sums keep their owners, so that each member holds
    the error feedback of its own partitions only. So do those of a run with closing merges, in which only a
    partition's owner can deliver that error.

    The partitions are first dealt to the whole roster. A plan that drops a member then moves only that member's
    partitions, and the other inputs need not be sent again.
    """
    rules, moved = shape.rules, contributors[0].moved
    eligible = [*eligible_owners(round_, contributors, rules), *assistants]
    everyone = sorted(round_.members.union(eligible))
    salt = round_.parent
    if shape.closing and rules.replicas == 1 and len(everyone) <= FIXED_OWNERS_MAX:
        salt = round_.run + bytes(8)
    elif rules.robust:
        is_fixed = rules.replicas == 1 and SizePolicy.of_weights(sum(shape.weights)).has_fixed_owners
        salt = round_.run + (0 if is_fixed else round_.height).to_bytes(8, "big")
    usual = owners(salt, everyone, len(moved), rules.replicas)
    return dict(zip(moved, owners(salt, eligible, len(moved), rules.replicas, usual), strict=True))


def owners_of(record: MergeRecord, round_: MergeRound, shape: MergeShape) -> dict[int, list[PeerId]]:
    """Return ``owners_in`` for a record that has sums."""
    return owners_in(round_, record.contributors, shape, assistants_of(record))


def assistants_of(record: MergeRecord) -> Sequence[str]:
    return (record.review.assistants or ()) if record.review else ()


def possible_assistants(
    round_: MergeRound, contributors: Sequence[Contribution], rules: MergeRules
) -> set[PeerId]:
    """Return the newcomers that a proposer may add to the owners: those that have earned their full weight."""
    if not (rules.checks_sums and any(each.peer in round_.members for each in contributors)):
        return set()
    proven = rules.weighting.proven(round_.standings) - round_.members
    return {PeerId(each.peer) for each in contributors if each.peer in proven and each.owns is not False}


def check_assistants(
    assistants: Sequence[str], round_: MergeRound, contributors: Sequence[Contribution], rules: MergeRules
) -> None:
    check_ascending(assistants, "assistants")
    are_possible = not assistants or possible_assistants(round_, contributors, rules).issuperset(assistants)
    require(are_possible, "malformed", "an assistant that may not sum")


def eligible_owners(round_: MergeRound, contributors: Sequence[Contribution], rules: MergeRules) -> list[str]:
    """Return the contributors that own partitions unasked: not newcomers without a vote, nor members that decline.

    If sums are checked, at least half must remain. A few liars could otherwise own every partition between them.
    """
    if rules.earns_vote:
        contributors = [each for each in contributors if each.peer in round_.members] or contributors
    willing = [each for each in contributors if each.owns is not False]
    is_enough = len(willing) >= max(rules.replicas, len(contributors) / 2 if rules.checks_sums else 0)
    return [each.peer for each in (willing if is_enough else contributors)]


def input_bytes(contributions: Sequence[Contribution]) -> int:
    """Return the size of the largest of ``contributions``, or 0."""
    return max((sum(ref.size for ref in each.inputs) for each in contributions), default=0)


def inputs_to(partition: int, contributions: Sequence[Contribution]) -> list[BlobRef]:
    """Return the blobs that ``contributions`` have for ``partition``. They need not have been validated."""
    return [
        ref
        for each in contributions
        for at, ref in zip(each.moved, each.inputs, strict=False)
        if at == partition
    ]


def next_work(
    round_: MergeRound, contributors: Sequence[Contribution], rules: MergeRules
) -> list[MemberWork]:
    tokens = rules.weighting.tokens(contributors)
    return work.with_tokens(round_.work, dict(zip((each.peer for each in contributors), tokens, strict=True)))


def median_dispersion(by_owner: Iterable[Sequence[PartitionResult]]) -> int | UnsetType:
    """Return the median of the owners' medians, so that an owner has one say however many partitions it sums.

    Ties round down, toward plain averaging.
    """
    medians = []
    for results in by_owner:
        reported = [each.verdict.dispersion for each in results if each.verdict and each.verdict.dispersion]
        if reported:
            medians.append(statistics.median_low(reported))
    return statistics.median_low(medians) if medians else UNSET


def next_dispersion(round_: MergeRound, measured: int | UnsetType, rules: MergeRules) -> int | UnsetType:
    """Smooth the dispersion over a rotation, so that momentum follows the whole model instead of the previous shard."""
    if measured is UNSET or round_.dispersion is UNSET:
        return measured
    return ((rules.agreed_rotation - 1) * round_.dispersion + measured) // rules.agreed_rotation


def sign_contribution(signer: Signer, round_: MergeRound, contribution: Contribution) -> SignedContribution:
    """Sign ``contribution``. The signature is valid only for ``round_``."""
    claim = _contribution_claim(round_.run, round_.parent, contribution)
    return SignedContribution(**asdict(contribution), signature=signer.sign(CONTRIBUTION_PURPOSE, claim))


def sign_acknowledgement(signer: Signer, record: MergeRecord, ballot: Ballot) -> Acknowledgement:
    claim = _acknowledgement_claim(record.run, record_hash(record), ballot)
    return Acknowledgement(peer=signer.peer, signature=signer.sign(ACKNOWLEDGEMENT_PURPOSE, claim))


def sign_sums(
    signer: Signer,
    round_: MergeRound,
    contributors: Sequence[SignedContribution],
    results: Sequence[PartitionResult],
) -> bytes:
    return signer.sign(SUMS_PURPOSE, _sums_claim(round_.run, round_.parent, contributors, results))


def check_sums(
    round_: MergeRound,
    contributors: Sequence[SignedContribution],
    results: Sequence[PartitionResult],
    owner: SumsSignature,
    signer: Signer,
) -> None:
    """Raise RecordRefused unless ``owner`` signed exactly these ``results`` as sums over ``contributors``."""
    claim = _sums_claim(round_.run, round_.parent, contributors, results)
    is_valid = signer.verify(PeerId(owner.peer), SUMS_PURPOSE, claim, owner.signature)
    require(is_valid, "signature", f"sums that {owner.peer} did not sign")
    for result in results:
        require(_is_well_formed(result, len(contributors)), "malformed", "a sum without a valid verdict")


def _is_well_formed(result: PartitionResult, contributors: int) -> bool:
    if (verdict := result.verdict) is UNSET or len(verdict.agreements) not in (0, contributors):
        return False
    return all(index < len(verdict.agreements) for index in (*verdict.too_long, *verdict.opposed))


def signed_sums(
    record: MergeRecord, round_: MergeRound, shape: MergeShape
) -> list[tuple[SumsSignature, list[PartitionResult]]]:
    """Return each owner of a robust ``record`` with its sums. Raises RecordRefused if one is missing."""
    review = record.review
    assert review is not UNSET
    require(
        len(review.verdicts) == len(record.moved), "malformed", "a record with too few or too many verdicts"
    )
    check_assistants(assistants_of(record), round_, record.contributors, shape.rules)
    summed_by = owners_of(record, round_, shape)
    sums: defaultdict[str, list[PartitionResult]] = defaultdict(list)
    for partition, update, verdict in itertools.zip_longest(record.moved, record.updates, review.verdicts):
        blob = record.results[partition]
        for owner in summed_by[partition]:
            sums[owner].append(
                PartitionResult(partition=partition, blob=blob, update=update, verdict=verdict)
            )
    is_complete = [owner.peer for owner in review.signatures] == sorted(sums)
    require(is_complete, "signature", "a record that lacks the signature of an owner")
    return [(owner, sums[owner.peer]) for owner in review.signatures]


def check_contributions(
    run: bytes,
    parent: bytes,
    contributions: Sequence[SignedContribution],
    moved: Sequence[int],
    shape: MergeShape,
    signer: Signer,
) -> None:
    """Raise RecordRefused unless the contributions are sorted, signed for this round and of the right shape."""
    first = parent == genesis_hash(run)
    check_ascending([contribution.peer for contribution in contributions], "contributors")
    for contribution in contributions:
        fits = contribution.moved == list(moved) and shape.are_inputs(contribution.inputs, moved, first=first)
        require(fits, "shape", "a contribution that does not fit the model's shape")
        peer, claim = PeerId(contribution.peer), _contribution_claim(run, parent, contribution)
        is_valid = signer.verify(peer, CONTRIBUTION_PURPOSE, claim, contribution.signature)
        require(is_valid, "signature", f"a contribution that {peer} did not sign")


def check_acknowledgement(
    acknowledgement: Acknowledgement, run: bytes, record: bytes, ballot: Ballot, signer: Signer
) -> None:
    """Raise RecordRefused unless ``acknowledgement`` is validly signed for that record hash and ``ballot``."""
    peer, claim = PeerId(acknowledgement.peer), _acknowledgement_claim(run, record, ballot)
    is_valid = signer.verify(peer, ACKNOWLEDGEMENT_PURPOSE, claim, acknowledgement.signature)
    require(is_valid, "signature", f"an acknowledgement that {peer} did not sign")


def _contribution_claim(run: bytes, parent: bytes, contribution: Contribution) -> bytes:
    bare = Contribution(
        peer=contribution.peer,
        weight=contribution.weight,
        moved=contribution.moved,
        inputs=contribution.inputs,
        owns=contribution.owns,
        holder=contribution.holder,
    )
    return encode(ContributionClaim(run=run, parent=parent, contribution=bare))


def _sums_claim(
    run: bytes, parent: bytes, contributors: Sequence[SignedContribution], results: Sequence[PartitionResult]
) -> bytes:
    contributions = blake3(b"".join(contribution.signature for contribution in contributors)).digest()
    return encode(SumsClaim(run=run, parent=parent, contributions=contributions, results=list(results)))


def _acknowledgement_claim(run: bytes, record: bytes, ballot: Ballot) -> bytes:
    return encode(AcknowledgementClaim(run=run, record=record, ballot=ballot))


def check_ascending(peers: Sequence[str], what: str) -> None:
    ascending = all(left < right for left, right in itertools.pairwise(peers))
    require(ascending, "malformed", f"{what} are unsorted or duplicated")


def require(condition: bool, code: str, what: str) -> None:
    """Raise RecordRefused unless ``condition`` is true. ``what`` may be sent to the peer in a refusal."""
    if not condition:
        raise RecordRefused(code, what)
