"""Builds merge records and their commits."""

from blake3 import blake3
from msgspec.structs import replace

from gossamer.gossip.merge.messages import (
    Ballot,
    CommittedRecord,
    Contribution,
    MergeRecord,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    next_left_out,
    next_roster,
    next_work,
    sign_acknowledgement,
    sign_contribution,
)
from gossamer.gossip.messages import BlobRef
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import RUN

PARTITIONS = 2

PEERS = [peer_named(number) for number in range(5)]


def ref(text):
    return BlobRef(root=blake3(text.encode()).digest(), size=100)


def contribution(peer, round_):
    inputs = [ref(f"{peer}/{partition}") for partition in range(PARTITIONS)]
    return sign_contribution(
        CheapSigner(peer),
        round_,
        Contribution(peer=peer, weight=10, moved=list(range(PARTITIONS)), inputs=inputs),
    )


def record_on(round_, contributors=PEERS[:3], founders=PEERS[:4], absent=()):
    """Return a valid record."""
    signed = [contribution(peer, round_) for peer in sorted(contributors)]
    record = MergeRecord(
        run=round_.run,
        parent=round_.parent,
        height=round_.height,
        point=round_.point + 1,
        ballot=Ballot(attempt=0, proposer=PEERS[0]),
        contributors=signed,
        results=[ref(f"result/{partition}") for partition in range(PARTITIONS)],
        moved=list(range(PARTITIONS)),
        updates=[],
        roster=next_roster(round_, contributors, founders),
        absent=list(absent),
        participants_total=round_.participants_total + len(contributors),
        work=next_work(round_, signed, MergeRules()),
    )
    return replace(record, left_out=next_left_out(record, round_))


BALLOT = Ballot(attempt=2, proposer=PEERS[1])


def committed(record, peers, ballot=BALLOT):
    acknowledgements = [sign_acknowledgement(CheapSigner(peer), record, ballot) for peer in sorted(peers)]
    return CommittedRecord(record=record, ballot=ballot, acknowledgements=acknowledgements)


GENESIS = MergeRound.genesis(RUN)
FIRST = record_on(GENESIS)
