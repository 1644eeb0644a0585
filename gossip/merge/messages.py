"""Messages of merges, and what is signed and kept of them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.common.cbor import Broadcast
from gossamer.gossip.messages import Count, Hash, Message, Noted, PeerText, ShardRef, Signature
from gossamer.p2p.transport import ProtocolName

MERGE_PROTOCOL = ProtocolName("/gossamer/merge/1")
REJOIN_PROTOCOL = ProtocolName("/gossamer/rejoin/1")


# --- merges: one link of the chain at a time ------------------------------------------------------------------


class Ballot(Message, frozen=True, order=True):
    """One try at deciding one link of the chain; ordered by attempt, then by proposer."""

    attempt: Annotated[int, Meta(ge=0, le=2**40)]
    proposer: PeerText


class Contribution(Message, frozen=True):
    """What one member puts into a merge: an integer weight and one input shard for each piece that moves."""

    peer: PeerText
    weight: Annotated[int, Meta(ge=1, le=2**40)]
    moved: Annotated[list[Count], Meta(min_length=1, max_length=1024)]
    """Ascending: the pieces."""
    inputs: Annotated[list[ShardRef], Meta(min_length=1, max_length=1024)]
    """Theirs, in order."""


class SignedContribution(Contribution, frozen=True):
    """A contribution as it travels. Purpose ``gossamer/contribution/1``, payload a ContributionClaim."""

    signature: Signature


class ContributionClaim(Message, frozen=True):
    """What a contribution's signature covers: the contribution, and the one link it is meant for."""

    run: Hash
    parent: Hash
    contribution: Contribution


class RosterEntry(Message, frozen=True):
    """A member with a voice in the next link, and the height of its last contribution (0: none yet)."""

    peer: PeerText
    last_height: Count


class MergeRecord(Message, frozen=True, dict=True):
    """One link of the chain: who was averaged and what came out. Its hash is BLAKE3 over its canonical bytes."""

    run: Hash
    parent: Hash
    """Hash of the record before, or of the run's genesis."""
    height: Annotated[int, Meta(ge=1, le=2**53)]
    point: Count
    """Scheduled merge points passed once this record is committed; never falls along the chain."""
    ballot: Ballot
    """The ballot under which the record was first proposed."""
    contributors: Annotated[list[SignedContribution], Meta(min_length=1, max_length=1024)]
    """Sorted by peer: the order of summation."""
    results: Annotated[list[ShardRef], Meta(min_length=1, max_length=1024)]
    """What all adopt, piece by piece: averaged weights, or the state that an update leads to."""
    moved: Annotated[list[Count], Meta(min_length=1, max_length=1024)]
    """Ascending: the pieces that were averaged. The results of all others are the parent's."""
    updates: Annotated[list[ShardRef], Meta(max_length=1024)]
    """What leads from the parent's results of those pieces to these; empty where the results themselves travel."""
    roster: Annotated[list[RosterEntry], Meta(min_length=1, max_length=1024)]
    """Sorted by peer: whose acknowledgements count for the next link."""
    absent: Annotated[list[PeerText], Meta(max_length=1024)]
    """Sorted: members of the parent's roster that do not count for this link: departed, or long silent."""
    participants_total: Count
    """Contributors of this and all earlier records."""


class Acknowledgement(Message, frozen=True):
    """``peer`` holds every result of a record and has accepted it, durably.

    Purpose ``gossamer/merge-acknowledgement/1``, payload an AcknowledgementClaim.
    """

    peer: PeerText
    signature: Signature


class AcknowledgementClaim(Message, frozen=True):
    """What an acknowledgement's signature covers."""

    run: Hash
    record: Hash
    ballot: Ballot


class CommittedRecord(Message, frozen=True):
    """A record and the acknowledgements of a quorum, all under one ballot: proof that the link is decided."""

    record: MergeRecord
    ballot: Ballot
    acknowledgements: Annotated[list[Acknowledgement], Meta(min_length=1, max_length=1024)]
    """Sorted by peer."""


class MergeCall(Message, frozen=True):
    """A proposer asks for a promise and a contribution. Answered by MergeOffer, Outbid or WrongParent."""

    parent: Hash
    height: Annotated[int, Meta(ge=1, le=2**53)]
    point: Count
    ballot: Ballot
    absent: Annotated[list[PeerText], Meta(max_length=1024)]


class AcceptedRecord(Message, frozen=True):
    """The record that a member has accepted for a link, and under which ballot."""

    ballot: Ballot
    record: MergeRecord


class MergeOffer(Message, frozen=True):
    """A durable promise to accept nothing under a lower ballot, and what the member brings along."""

    contribution: SignedContribution | None
    accepted: AcceptedRecord | None


class Outbid(Message, frozen=True):
    """Refused: the member has promised a higher ballot for this link."""

    ballot: Ballot


class WrongParent(Message, frozen=True, tag="Elsewhere"):
    """Refused: the member's chain ends in another record than the proposer's."""

    head: Hash
    height: Count
    participants: Count


class MergePlan(Message, Broadcast, frozen=True):
    """Who is to be averaged. Each owner sums its pieces and answers MergeResults within ``timeout_s``."""

    parent: Hash
    ballot: Ballot
    contributors: Annotated[list[SignedContribution], Meta(min_length=1, max_length=1024)]
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]


class PieceResult(Message, frozen=True):
    """The average of one piece, as its owner computed it."""

    piece: Count
    shard: ShardRef
    update: ShardRef | None
    """What leads from the parent's result to this one; None where this one itself travels."""


class MergeResults(Message, frozen=True):
    """What an owner summed, and whose inputs it could not get or had to refuse."""

    results: Annotated[list[PieceResult], Meta(max_length=1024)]
    missing: Annotated[list[PeerText], Meta(max_length=1024)]


class MergeAccept(Message, Broadcast, frozen=True):
    """A proposer asks for the acceptance of a record. Answered by Acknowledgement, Outbid or WrongParent."""

    ballot: Ballot
    record: MergeRecord
    holders: Annotated[list[PeerText], Meta(max_length=16)]
    """Members known to hold all results, besides the owners and the proposer."""
    disputed: Annotated[list[Count], Meta(max_length=1024)]
    """Pieces whose owners disagreed: to be recomputed from the inputs, not fetched."""
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]


class PrefetchResults(Message, Broadcast, frozen=True, tag="MergeOutlook"):
    """A proposer is looking at the results of a record and will ask for its acceptance if they are in order.

    Who hears it brings them here meanwhile. Binds nobody. Answered by Noted, Outbid or WrongParent.
    """

    ballot: Ballot
    record: MergeRecord
    timeout_s: Annotated[float, Meta(gt=0, le=3600)]


class MergeCommit(Message, Broadcast, frozen=True):
    """A link is decided. Answered by Noted."""

    committed: CommittedRecord


class WantRecord(Message, frozen=True):
    """Ask for a committed record by hash. Answered by CommittedRecord or RecordNotHeld."""

    record: Hash


class RecordNotHeld(Message, frozen=True):
    """This member does not hold the record, or no longer."""


MergeRequest = MergeCall | MergePlan | PrefetchResults | MergeAccept | MergeCommit | WantRecord
"""What may be asked on MERGE_PROTOCOL."""

MergeReply = (
    MergeOffer
    | Outbid
    | WrongParent
    | MergeResults
    | Acknowledgement
    | Noted
    | CommittedRecord
    | RecordNotHeld
)
"""What may be answered there."""


# --- rejoining: a member that stopped cleanly gets its vote back -----------------------------------------------


class VotingStatus(Message, frozen=True):
    """The version of a member's newest heartbeat, and the height of the departure in it; 0 for none."""

    incarnation: Count
    sequence: Count
    departure: Count


class Rejoin(Message, frozen=True):
    """A member with the chain head ``parent`` withdraws its departure. Answered by VotingStatus or WrongParent."""

    parent: Hash
    status: VotingStatus
