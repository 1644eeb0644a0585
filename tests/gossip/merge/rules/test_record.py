"""The rules of the merge chain. A record or commit that breaks any of them is refused."""

import statistics
from collections import Counter

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossamer.common.cbor import decode, encode
from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import (
    Acknowledgement,
    Ballot,
    CommittedRecord,
    MergeCommit,
    MergeRecord,
    RosterEntry,
    SignedContribution,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.fork_choice import outranks
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    electorate,
    genesis_hash,
    owners,
    quorum,
    ranking,
    record_hash,
)
from gossamer.gossip.merge.rules.validation import check_committed, check_record, check_without_parent
from gossamer.gossip.merge.rules.weighting import capped_weights
from gossamer.gossip.messages import BlobRef
from gossamer.training.outer.partitions import PARTITIONS_STREAMED_MAX
from tests.gossip.merge.rules.records import (
    FIRST,
    GENESIS,
    PARTITIONS,
    PEERS,
    committed,
    contribution,
    record_on,
)
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.gossip.world import OTHER_RUN, RUN

SHAPE = MergeShape((100,) * PARTITIONS)
ANY = CheapSigner(PEERS[0])
"""Any signer can verify every peer's signatures."""


SECOND_ROUND = MergeRound.after(FIRST)
SECOND = record_on(SECOND_ROUND, contributors=PEERS[1:5])


def test_hashes_are_as_documented():
    assert genesis_hash(RUN) == blake3(b"gossamer/genesis/1\x00" + RUN).digest() == GENESIS.parent
    assert record_hash(FIRST) == blake3(encode(FIRST)).digest() == SECOND_ROUND.parent
    assert decode(encode(FIRST), MergeRecord, bytes_max=1 << 20) == FIRST


def test_the_roster_follows_from_the_parents_roster_and_the_contributors():
    assert FIRST.roster == [RosterEntry(peer=p, last_height=1) for p in PEERS[:3]] + [
        RosterEntry(peer=PEERS[3], last_height=0)
    ]
    assert [(e.peer, e.last_height) for e in SECOND.roster] == list(zip(PEERS, [1, 2, 2, 2, 2], strict=True))
    round_ = SECOND_ROUND
    for _ in range(4):
        round_ = MergeRound.after(record_on(round_, contributors=PEERS[1:3]))
    # PEERS[0] last contributed at height 1 and PEERS[3] never did. More than three rounds later, both are dropped.
    assert [entry.peer for entry in round_.roster] == PEERS[1:3]


def test_electorate_is_the_parents_roster_or_at_genesis_the_records_own():
    assert electorate(FIRST, GENESIS) == frozenset(PEERS[:4])
    assert electorate(SECOND, SECOND_ROUND) == frozenset(PEERS[:4])
    without = record_on(SECOND_ROUND, contributors=PEERS[:2], absent=PEERS[2:4])
    assert electorate(without, SECOND_ROUND) == frozenset(PEERS[:2])


@given(st.integers(1, 100))
def test_two_quorums_always_share_a_member(count):
    needed = quorum(range(count))
    assert needed <= count < 2 * needed


def test_valid_chain_verifies():
    check_record(FIRST, GENESIS, SHAPE, ANY)
    check_committed(committed(FIRST, PEERS[1:4]), GENESIS, SHAPE, ANY)
    check_committed(committed(SECOND, PEERS[:3]), SECOND_ROUND, SHAPE, ANY)
    check_without_parent(committed(SECOND, PEERS[:3]), RUN, SHAPE, ANY)


FORGERIES = {
    "another run": {"run": OTHER_RUN},
    "another parent": {"parent": bytes(32)},
    "a skipped height": {"height": 3},
    "an earlier point": {"point": 0},
    "too few results": {"results": SECOND.results[:1]},
    "too many results": {"results": SECOND.results * 2},
    "a padded roster": {"roster": [*SECOND.roster, RosterEntry(peer=peer_named(9), last_height=2)]},
    "a shortened roster": {"roster": SECOND.roster[1:]},
    "unsorted contributors": {"contributors": SECOND.contributors[::-1]},
    "a contributor named twice": {
        "contributors": [SECOND.contributors[0], *SECOND.contributors],
        "participants_total": 8,
    },
    "a wrong total": {"participants_total": 100},
    "an absent stranger": {"absent": [peer_named(9)]},
    "an absent contributor": {"absent": [PEERS[1]]},
    "an inflated weight": {
        "contributors": [replace(SECOND.contributors[0], weight=99), *SECOND.contributors[1:]]
    },
    "a swapped input": {
        "contributors": [
            replace(SECOND.contributors[0], inputs=SECOND.contributors[1].inputs),
            *SECOND.contributors[1:],
        ]
    },
    "a contribution to another round": {
        "contributors": [contribution(PEERS[1], GENESIS), *SECOND.contributors[1:]]
    },
    "a contribution of too few partitions": {
        "contributors": [
            replace(SECOND.contributors[0], inputs=SECOND.contributors[0].inputs[:1]),
            *SECOND.contributors[1:],
        ]
    },
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_record_that_breaks_a_rule_is_refused(forgery):
    with pytest.raises(RecordRefused):
        check_record(replace(SECOND, **FORGERIES[forgery]), SECOND_ROUND, SHAPE, ANY)


GOOD = committed(SECOND, PEERS[:3])
CERTIFICATES = {
    "no quorum": committed(SECOND, PEERS[:2]),
    "a vote from outside the electorate": committed(SECOND, [*PEERS[:3], PEERS[4]]),
    "a duplicate vote": replace(
        GOOD, acknowledgements=[GOOD.acknowledgements[0], *GOOD.acknowledgements[:2]]
    ),
    "unsorted": replace(GOOD, acknowledgements=GOOD.acknowledgements[::-1]),
    "another ballot": replace(GOOD, ballot=Ballot(attempt=3, proposer=PEERS[1])),
    "another record": replace(GOOD, record=replace(SECOND, point=9)),
    "acknowledged before it was proposed": committed(
        replace(SECOND, ballot=Ballot(attempt=5, proposer=PEERS[0])), PEERS[:3]
    ),
    "a forged vote": replace(
        GOOD,
        acknowledgements=[
            *GOOD.acknowledgements[:2],
            replace(GOOD.acknowledgements[2], signature=GOOD.acknowledgements[1].signature),
        ],
    ),
}


@pytest.mark.parametrize("forgery", CERTIFICATES)
def test_a_certificate_that_proves_no_decision_is_refused(forgery):
    with pytest.raises(RecordRefused):
        check_committed(CERTIFICATES[forgery], SECOND_ROUND, SHAPE, ANY)


def test_record_without_a_known_parent_is_checked_for_consistency():
    for forgery in (CERTIFICATES["a forged vote"], committed(FIRST, PEERS[:3])):
        with pytest.raises(RecordRefused):
            check_without_parent(forgery, RUN, SHAPE, ANY)
    with pytest.raises(RecordRefused):
        check_without_parent(GOOD, OTHER_RUN, SHAPE, ANY)


def test_ranking_changes_with_the_parent():
    first = {ranking(bytes([salt]) * 32, PEERS)[0] for salt in range(50)}
    assert first == set(PEERS)
    assert ranking(RUN, PEERS) == ranking(RUN, PEERS[::-1])


@given(st.integers(1, 9), st.integers(1, 20), st.integers(1, 4), st.binary(min_size=32, max_size=32))
def test_owners_share_the_partitions_evenly(count, partitions, replicas, parent):
    peers = [peer_named(number) for number in range(count)]
    chosen = owners(parent, peers, partitions, replicas)
    assert chosen == owners(parent, peers[::-1], partitions, replicas)
    assert all(len(set(each)) == len(each) == min(replicas, count) for each in chosen)
    load = Counter(owner for each in chosen for owner in each)
    assert max(load[peer] for peer in peers) - min(load[peer] for peer in peers) <= 1


@given(st.lists(st.integers(1, 1 << 40), min_size=1, max_size=50))
def test_no_weight_counts_for_more_than_twice_the_median(weights):
    capped = capped_weights(weights)
    ordered = sorted(weights)
    twice_the_median = ordered[(len(weights) - 1) // 2] + ordered[len(weights) // 2]
    assert capped == [min(weight, twice_the_median) for weight in weights]
    assert capped_weights([5]) == [5]
    assert capped_weights([1, 1, 100]) == [1, 1, 2]


@given(st.lists(st.tuples(st.integers(1, 1 << 40), st.booleans()), min_size=1, max_size=50))
def test_newcomer_weight_is_capped_at_an_eighth_of_the_median(contributions):
    weights = [weight for weight, _ in contributions]
    new = [index for index, (_, is_new) in enumerate(contributions) if is_new]
    members = [weight for weight, is_new in contributions if not is_new]
    if not members:
        assert capped_weights(weights, new) == capped_weights(weights)
        return
    capped = capped_weights(weights, new)
    assert [capped[index] for index in range(len(weights)) if index not in new] == capped_weights(members)
    assert all(capped[index] <= max(1, statistics.median(members) / 8) for index in new)


def test_many_newcomers_cannot_raise_their_cap():
    assert capped_weights([800, 10**9, 10**9, 10**9], [1, 2, 3]) == [800, 100, 100, 100]


def test_idle_members_can_be_left_out_of_the_median():
    assert capped_weights([800, 1, 1]) == [2, 1, 1]
    assert capped_weights([800, 1, 1], ignore_idle=True) == [800, 1, 1]
    assert capped_weights([800, 900, 10**9, 1], ignore_idle=True) == [800, 900, 1800, 1]
    assert capped_weights([1, 1], ignore_idle=True) == [1, 1]


def test_more_participants_win_then_the_lower_hash():
    assert outranks(5, bytes([9]), 4, bytes([1]))
    assert outranks(5, bytes([1]), 5, bytes([9]))
    assert not outranks(5, bytes([9]), 5, bytes([9]))
    assert not outranks(4, bytes([1]), 5, bytes([9]))


def test_a_record_of_the_largest_swarm_and_the_most_partitions_fits_one_message():
    limits = Limits()
    members = [f"12D3KooW{number:044d}" for number in range(limits.merge_participants_max)]
    moved = list(range(PARTITIONS_STREAMED_MAX))
    blobs = [BlobRef(root=bytes(32), size=limits.shard_bytes_max)] * len(moved)
    ballot = Ballot(attempt=2**40, proposer=members[0])
    record = MergeRecord(
        run=RUN,
        parent=bytes(32),
        height=10**9,
        point=10**9,
        ballot=ballot,
        contributors=[
            SignedContribution(peer=peer, weight=2**40, moved=moved, inputs=blobs, signature=bytes(64))
            for peer in members
        ],
        results=blobs,
        moved=moved,
        updates=blobs,
        roster=[RosterEntry(peer=peer, last_height=10**9) for peer in members],
        absent=[],
        participants_total=2**40,
    )
    acknowledgements = [Acknowledgement(peer=peer, signature=bytes(64)) for peer in members]
    decided = CommittedRecord(record=record, ballot=ballot, acknowledgements=acknowledgements)
    assert len(encode(MergeCommit(committed=decided))) <= limits.merge_frame_bytes_max


def test_streaming_covers_every_turn_when_merges_skip_points():
    shape = MergeShape((100,) * 4, shards=((0,), (1,), (2,), (3,)), rules=MergeRules(points=100))
    moved = {shape.partitions_to_merge(2 * height - 2, 2 * height, height=height) for height in range(2, 10)}
    assert moved == {(0,), (1,), (2,), (3,)}
    assert shape.partitions_to_merge(98, 100, height=50) == (0, 1, 2, 3)
