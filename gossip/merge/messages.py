"""The messages of the merge protocol, and the structures that it signs and stores.

In Paxos terms, MergeCall is *prepare*, MergeOffer is *promise*, MergeAccept is *accept* and Acknowledgement is
*accepted*. The all-reduce (MergePlan, MergeResults) runs between the two phases and produces the value to propose.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossamer.common.cbor import Broadcast
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.messages import Ack, BlobRef, Count, GossipMessage, Hash, PeerText, Repairs, Signature
from gossamer.gossip.stewards.messages import DecisionList
from gossamer.p2p.transport import ProtocolName

MERGE_PROTOCOL = ProtocolName("/gossamer/merge/1")
REJOIN_PROTOCOL = ProtocolName("/gossamer/rejoin/1")

# These bounds are part of the wire format, so they use the default limits whatever limits a node runs with.
_PARTICIPANTS_MAX = DEFAULT_LIMITS.merge_participants_max
_PARTITIONS_MAX = DEFAULT_LIMITS.merge_fragments_max
HOLDERS_MAX = 16
AVOIDED_MAX = 64
LEFT_OUT_MEMBERS_MAX = 64
"""Twice the number of members that can merge at once."""
WORK_MEMBERS_MAX, WORK_TOKENS_MAX = 128, 2**45
"""Their product is small enough that the weights of two branches add up exactly in fp64."""


# --- merges ---------------------------------------------------------------------------------------------------


class Ballot(GossipMessage, frozen=True, order=True):
    """One attempt to decide a round. Ballots are ordered by attempt, then by proposer."""

    attempt: Annotated[int, Meta(ge=0, le=2**40)]
    proposer: PeerText


class Contribution(GossipMessage, frozen=True, kw_only=True):
    """One member's input to a merge: an integer averaging weight and one blob per partition."""

    peer: PeerText
    weight: Annotated[int, Meta(ge=1, le=2**40)]
    moved: Annotated[list[Count], Meta(min_length=1, max_length=_PARTITIONS_MAX)]
    """The partitions covered, ascending."""
    inputs: Annotated[list[BlobRef], Meta(min_length=1, max_length=_PARTITIONS_MAX)]
    """One blob for each entry of ``moved``."""
    owns: bool | UnsetType = UNSET
    """False if the member's connection is too poor to sum a partition."""
    holder: PeerText | UnsetType = UNSET
    """The member to which the inputs were handed over, and which serves them in their author's place."""


class SignedContribution(Contribution, frozen=True, kw_only=True):
    """A contribution signed for the purpose ``gossamer/contribution/1``, over a ContributionClaim."""

    signature: Signature


class ContributionClaim(GossipMessage, frozen=True):
    """The signed payload of a contribution. It binds the contribution to one round of one run."""

    run: Hash
    parent: Hash
    contribution: Contribution


class RosterEntry(GossipMessage, frozen=True):
    """A member that may vote in the next round, and the height of its last contribution (0 for none)."""

    peer: PeerText
    last_height: Count


Agreement = Annotated[int, Meta(ge=-1000, le=1000)]
"""How well a member's recent pseudo-gradients point the same way as the others', in thousandths."""
Dispersion = Annotated[int, Meta(ge=1000, le=1_000_000)]
"""The root mean square of the pseudo-gradients' norms over the norm of their average, in thousandths."""
_Indices = Annotated[
    tuple[Annotated[int, Meta(ge=0, le=_PARTICIPANTS_MAX)], ...], Meta(max_length=_PARTICIPANTS_MAX)
]


class Verdict(GossipMessage, frozen=True):
    """What an owner found in one partition. The lists are empty unless robust aggregation compared the inputs."""

    agreements: Annotated[tuple[Agreement, ...], Meta(max_length=_PARTICIPANTS_MAX)] = ()
    """One for each contributor."""
    too_long: _Indices = ()
    """This and ``opposed`` are the contributors that the sum leaves out, by index."""
    opposed: _Indices = ()
    dispersion: Dispersion | UnsetType = UNSET
    """Present if the run adapts its outer momentum, and the partition has trained parameters that moved."""


class SumsSignature(GossipMessage, frozen=True):
    """An owner's signature for the purpose ``gossamer/sums/1``, over a SumsClaim."""

    peer: PeerText
    signature: Signature


class Standing(GossipMessage, frozen=True):
    """A member's record as a contributor."""

    peer: PeerText
    agreement: Agreement
    accepted: Count
    """This and ``rejected`` count its contributions. One is rejected if at least half of the sums leave it out."""
    rejected: Count
    streak: Count
    """The contributions that were accepted since the last rejected one."""
    last_height: Count


Assistants = Annotated[list[PeerText], Meta(min_length=1, max_length=_PARTICIPANTS_MAX)]


class Review(GossipMessage, frozen=True, kw_only=True):
    """The part of a record that exists only with ``merge.robust``."""

    verdicts: Annotated[list[Verdict], Meta(max_length=_PARTITIONS_MAX)]
    """One for each averaged partition."""
    signatures: Annotated[list[SumsSignature], Meta(max_length=_PARTICIPANTS_MAX)]
    """One for each owner, sorted by peer."""
    standings: Annotated[list[Standing], Meta(max_length=_PARTICIPANTS_MAX)]
    """The standings after this merge, sorted by peer."""
    rollback_height: Count
    """The height of the latest record that carried out a rollback; 0 for none."""
    restores: Count
    """The height of the earlier merge whose results this record repeats instead of averaging; normally 0."""
    repairs: Repairs | UnsetType = UNSET
    """The number of rollbacks so far that have halved the learning rate. Absent while there are none."""
    assistants: Assistants | UnsetType = UNSET
    """The contributors without a vote that were owners too, sorted."""


class MemberWork(GossipMessage, frozen=True):
    """What one member has contributed to a record and its ancestors, including combined branches."""

    peer: PeerText
    tokens: Annotated[int, Meta(ge=0, le=WORK_TOKENS_MAX)]
    """The sum of the tokens that its contributions were believed to have."""
    dropped: Annotated[int, Meta(ge=0, le=WORK_TOKENS_MAX)]
    """The part of ``tokens`` that was on branches which a combination did not keep."""


class BranchHead(GossipMessage, frozen=True, kw_only=True):
    """The hash of a branch's last record, and those of its fields that a combination depends on."""

    record: Hash
    height: Count
    point: Count
    participants_total: Count
    results: Annotated[list[BlobRef], Meta(max_length=_PARTITIONS_MAX)]
    work: Annotated[list[MemberWork], Meta(max_length=WORK_MEMBERS_MAX)]
    repairs: Repairs | UnsetType = UNSET
    points: Count | UnsetType = UNSET
    """The last merge point, if the record has a ``UsePlan``."""


Kept = Literal["both", "own", "other"]


class Combination(GossipMessage, frozen=True):
    """The part of a record that combines another branch with its parent."""

    branch: BranchHead
    kept: Kept
    """Whether the results are the mean of both branches, the parent's, or those of ``branch``."""


class MergeRecord(GossipMessage, frozen=True, kw_only=True, dict=True):
    """The value that a round decides: the contributors and results. Its hash is BLAKE3 over its canonical bytes."""

    run: Hash
    parent: Hash
    """Hash of the previous record, or the run's genesis hash."""
    height: Annotated[int, Meta(ge=1, le=2**53)]
    point: Count
    """Number of scheduled merge points passed once this record is committed. Never decreases along the chain."""
    ballot: Ballot
    """The ballot under which the record was first proposed."""
    contributors: Annotated[list[SignedContribution], Meta(max_length=_PARTICIPANTS_MAX)]
    """Sorted by peer, which is the order of summation. Empty if and only if the record combines branches."""
    results: Annotated[list[BlobRef], Meta(min_length=1, max_length=_PARTITIONS_MAX)]
    """One blob per partition for all members to adopt: averaged weights, or the state after the update."""
    moved: Annotated[list[Count], Meta(min_length=1, max_length=_PARTITIONS_MAX)]
    """The partitions that this merge averaged, ascending. All others keep the parent's results."""
    updates: Annotated[list[BlobRef], Meta(max_length=_PARTITIONS_MAX)]
    """For each averaged partition, the update from the parent's result. Empty if the merge exchanges weights."""
    roster: Annotated[list[RosterEntry], Meta(min_length=1, max_length=_PARTICIPANTS_MAX)]
    """The members that may vote in the next round, sorted by peer."""
    absent: Annotated[list[PeerText], Meta(max_length=_PARTICIPANTS_MAX)]
    """Members of the parent's roster that are left out of this round as departed or long silent, sorted."""
    participants_total: Count
    """Total number of contributions in this record and its ancestors."""
    review: Review | UnsetType = UNSET
    work: Annotated[list[MemberWork], Meta(min_length=1, max_length=WORK_MEMBERS_MAX)] | UnsetType = UNSET
    """Sorted by peer. Required, except in the stored records of closed runs."""
    combines: Combination | UnsetType = UNSET
    left_out: Annotated[list[PeerText], Meta(min_length=1, max_length=LEFT_OUT_MEMBERS_MAX)] | UnsetType = (
        UNSET
    )
    """The members without which a minority has gone on, and that have not returned; oldest first."""
    dispersion: Dispersion | UnsetType = UNSET
    """The median of what the owners found. It sets the outer momentum of the next merge."""
    decisions: DecisionList | UnsetType = UNSET
    """The stewards' or the founder's decisions in force, oldest first. Absent while there are none."""


class Acknowledgement(GossipMessage, frozen=True):
    """A statement that ``peer`` has durably accepted a record and holds all of its results.

    Signed for the purpose ``gossamer/merge-acknowledgement/1``, over an AcknowledgementClaim.
    """

    peer: PeerText
    signature: Signature


class AcknowledgementClaim(GossipMessage, frozen=True):
    """The signed payload of an acknowledgement."""

    run: Hash
    record: Hash
    ballot: Ballot


class CommittedRecord(GossipMessage, frozen=True):
    """A record with a quorum's acknowledgements under one ballot, which prove that the round is decided."""

    record: MergeRecord
    ballot: Ballot
    acknowledgements: Annotated[list[Acknowledgement], Meta(min_length=1, max_length=_PARTICIPANTS_MAX)]
    """Sorted by peer."""


class MergeCall(GossipMessage, frozen=True):
    """Paxos prepare: a request for a promise and a contribution. Answered by MergeOffer, Nack or WrongParent."""

    parent: Hash
    height: Annotated[int, Meta(ge=1, le=2**53)]
    point: Count
    ballot: Ballot
    absent: Annotated[list[PeerText], Meta(max_length=_PARTICIPANTS_MAX)]


class AcceptedRecord(GossipMessage, frozen=True):
    """The record that a member has accepted in a round, and the ballot under which it did."""

    ballot: Ballot
    record: MergeRecord


class MergeOffer(GossipMessage, frozen=True):
    """Paxos promise: the member will accept no lower ballot. Carries its contribution and any accepted record."""

    contribution: SignedContribution | None
    accepted: AcceptedRecord | None


class Nack(GossipMessage, frozen=True, tag="Outbid"):
    """Refusal: the member has promised a higher ballot in this round."""

    ballot: Ballot


class WrongParent(GossipMessage, frozen=True, tag="Elsewhere"):
    """Refusal: the member's chain has a different head than the proposer's."""

    head: Hash
    height: Count
    participants: Count


class MergePlan(GossipMessage, Broadcast, frozen=True, kw_only=True):
    """The contributions to average. Each owner sums its partitions and answers MergeResults within ``timeout_s``."""

    parent: Hash
    ballot: Ballot
    contributors: Annotated[list[SignedContribution], Meta(min_length=1, max_length=_PARTICIPANTS_MAX)]
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]
    assistants: Assistants | UnsetType = UNSET
    """The contributors without a vote that are owners too, sorted."""


class PartitionResult(GossipMessage, frozen=True, kw_only=True, tag="PieceResult"):
    """The average of one partition, as its owner computed it."""

    partition: Count = msgspec.field(name="piece")
    blob: BlobRef = msgspec.field(name="shard")
    update: BlobRef | None
    """The update from the parent's result to this one; None if the merge exchanges weights."""
    verdict: Verdict | UnsetType = UNSET
    """Present only with ``merge.robust``, or to report a dispersion."""


class SumsClaim(GossipMessage, frozen=True):
    """The signed payload of an owner's sums. It binds them to one round and one list of contributions."""

    run: Hash
    parent: Hash
    contributions: Hash
    """BLAKE3 over the contributions' signatures."""
    results: Annotated[list[PartitionResult], Meta(max_length=_PARTITIONS_MAX)]


class MergeResults(GossipMessage, frozen=True, kw_only=True):
    """An owner's sums, and the contributors whose inputs it could not fetch or had to refuse."""

    results: Annotated[list[PartitionResult], Meta(max_length=_PARTITIONS_MAX)]
    missing: Annotated[list[PeerText], Meta(max_length=_PARTICIPANTS_MAX)]
    signature: Signature | UnsetType = UNSET
    """With ``merge.robust``, the owner's signature over a SumsClaim."""


class MergeAccept(GossipMessage, Broadcast, frozen=True):
    """Paxos accept: a request to accept a record. Answered by Acknowledgement, Nack or WrongParent."""

    ballot: Ballot
    record: MergeRecord
    holders: Annotated[list[PeerText], Meta(max_length=HOLDERS_MAX)]
    """Members known to hold all results, besides the owners and the proposer."""
    disputed: Annotated[list[Count], Meta(max_length=_PARTITIONS_MAX)]
    """Partitions whose owners disagreed. Acceptors recompute them from the inputs."""
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]


class PrefetchResults(GossipMessage, Broadcast, frozen=True, tag="MergeOutlook"):
    """A non-binding hint to fetch the results of a record while the proposer validates them.

    Answered by Noted, Nack or WrongParent.
    """

    ballot: Ballot
    record: MergeRecord
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]


class MergeCommit(GossipMessage, Broadcast, frozen=True):
    """Announces that a round is decided. Answered by Noted."""

    committed: CommittedRecord


class WantRecord(GossipMessage, frozen=True):
    """A request for a committed record by hash. Answered by CommittedRecord or RecordNotHeld."""

    record: Hash


class RecordNotHeld(GossipMessage, frozen=True):
    """The member does not hold the requested record."""


class WantOffer(GossipMessage, frozen=True):
    """With ``merge.robust``, asks what a member has offered to the round after ``parent``.

    Answered by MergeOffer, or by Noted if no proposer has called the member.
    """

    parent: Hash


class WrongSum(GossipMessage, Broadcast, frozen=True):
    """Evidence that ``owner`` signed a wrong sum of ``partition``. The sender serves the inputs. Answered by Noted."""

    parent: Hash
    contributors: Annotated[list[SignedContribution], Meta(min_length=1, max_length=_PARTICIPANTS_MAX)]
    owner: SumsSignature
    results: Annotated[list[PartitionResult], Meta(min_length=1, max_length=_PARTITIONS_MAX)]
    partition: Count


class HoldInputs(GossipMessage, frozen=True):
    """Asks a member to fetch the sender's inputs and to serve them to owners. Answered by Noted."""

    inputs: Annotated[list[BlobRef], Meta(min_length=1, max_length=_PARTITIONS_MAX)]


class WantSeeder(GossipMessage, frozen=True):
    """Asks an owner from whom to fetch its update. Answered by Seeder."""

    update: BlobRef
    may_seed: bool
    """Whether the sender will pass the update on."""
    avoided: Annotated[list[PeerText], Meta(max_length=AVOIDED_MAX)]
    """The members from which the sender will not fetch it."""


class Seeder(GossipMessage, frozen=True):
    """The owner itself, or a member that has asked for the same update before."""

    peer: PeerText


class AwaitUpdate(GossipMessage, frozen=True):
    """Asks a seeder to answer with Noted once it has fetched this update."""

    update: BlobRef


MergeRequest = (
    WantSeeder
    | AwaitUpdate
    | HoldInputs
    | MergeCall
    | MergePlan
    | PrefetchResults
    | MergeAccept
    | MergeCommit
    | WantRecord
    | WantOffer
    | WrongSum
)

MergeReply = (
    MergeOffer
    | Nack
    | WrongParent
    | MergeResults
    | Acknowledgement
    | Ack
    | CommittedRecord
    | RecordNotHeld
    | Seeder
)


# --- rejoining: a member that stopped cleanly gets its vote back -----------------------------------------------


class VotingStatus(GossipMessage, frozen=True):
    """The version of a member's newest heartbeat, and the height of the departure in it; 0 for none."""

    incarnation: Count
    sequence: Count
    departure: Count


class Rejoin(GossipMessage, frozen=True):
    """A member with the chain head ``parent`` withdraws its departure. Answered by VotingStatus or WrongParent."""

    parent: Hash
    status: VotingStatus
