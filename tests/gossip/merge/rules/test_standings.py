"""Standings follow from the records alone, and a robust record is refused unless its owners signed its sums."""

import dataclasses
from dataclasses import replace as replace_fields

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.merge.messages import (
    Ballot,
    Contribution,
    MergeRecord,
    PartitionResult,
    RosterEntry,
    SumsSignature,
    Verdict,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeRules, MergeShape
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    check_contributions,
    next_dispersion,
    next_review,
    next_roster,
    next_work,
    owners_in,
    sign_contribution,
    sign_sums,
)
from gossamer.gossip.merge.rules.standings import (
    ACCEPTED_TO_VOTE,
    ADMISSION_ROUNDS,
    PROVEN_AGREEMENT,
    PROVEN_STREAK,
    admitted,
    next_standings,
    no_standing,
    trust_in,
)
from gossamer.gossip.merge.rules.validation import check_record
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.world import stub_signer

SIGNERS = {signer.peer: signer for signer in (stub_signer(1, number) for number in range(4))}
PEERS = sorted(SIGNERS)
SHAPE = MergeShape((16, 16), rules=MergeRules(replicas=2, robust=True, weighting=Weighting(earned=True)))
REF, OTHER = (BlobRef(root=bytes([n]) * 32, size=16) for n in (1, 2))
ROSTER = tuple(RosterEntry(peer=peer, last_height=4) for peer in PEERS[:3])
ROUND = MergeRound(b"r" * 32, b"p" * 32, 5, 0, ROSTER, 12, (REF, REF))


def contribution(peer, weight=10):
    return Contribution(peer=peer, weight=weight, moved=[0, 1], inputs=[REF, REF])


def valid_record():
    contributors = [sign_contribution(SIGNERS[peer], ROUND, contribution(peer)) for peer in PEERS]
    verdict, owners = (
        Verdict(agreements=(1, 2, 3, -400), opposed=(3,)),
        owners_in(ROUND, contributors, SHAPE),
    )
    signatures = []
    for peer in PEERS:
        owned = [
            PartitionResult(partition=p, blob=OTHER, update=None, verdict=verdict)
            for p in owners
            if peer in owners[p]
        ]
        if owned:
            signatures.append(
                SumsSignature(peer=peer, signature=sign_sums(SIGNERS[peer], ROUND, contributors, owned))
            )
    roster = next_roster(ROUND, PEERS, rules=SHAPE.rules)
    return MergeRecord(
        run=ROUND.run,
        parent=ROUND.parent,
        height=5,
        point=0,
        ballot=Ballot(attempt=0, proposer=PEERS[0]),
        contributors=contributors,
        results=[OTHER, OTHER],
        moved=[0, 1],
        updates=[],
        roster=roster,
        absent=[],
        participants_total=16,
        work=next_work(ROUND, contributors, SHAPE.rules),
        review=next_review(ROUND, contributors, roster, verdicts=[verdict] * 2, signatures=signatures),
    )


def reviewed(record, **changes):
    return replace(record, review=replace(record.review, **changes))


def test_a_valid_record_passes_and_gives_its_newcomer_no_vote_and_no_partition():
    record = valid_record()
    check_record(record, ROUND, SHAPE, SIGNERS[PEERS[0]])
    assert PEERS[3] not in {entry.peer for entry in (*record.roster, *record.review.signatures)}
    assert [(each.accepted, each.rejected) for each in record.review.standings] == [(1, 0)] * 3 + [(0, 1)]


FORGERIES = {
    "another result": lambda r: replace(r, results=[REF, OTHER]),
    "no review": lambda r: replace(r, review=UNSET),
    "a missing signature": lambda r: reviewed(r, signatures=r.review.signatures[1:]),
    "another verdict": lambda r: reviewed(r, verdicts=[Verdict(), r.review.verdicts[1]]),
    "too few verdicts": lambda r: reviewed(r, verdicts=r.review.verdicts[:1]),
    "better standings": lambda r: reviewed(
        r, standings=[replace(s, accepted=99) for s in r.review.standings]
    ),
    "a vote for the newcomer": lambda r: replace(
        r, roster=[*r.roster, RosterEntry(peer=PEERS[3], last_height=5)]
    ),
    "a smaller roster": lambda r: replace(r, roster=r.roster[:1]),
    "new results posing as the parent's": lambda r: replace(
        r, review=next_review(ROUND, r.contributors, r.roster, restores=4)
    ),
    "a return to the future": lambda r: replace(
        r, review=next_review(ROUND, r.contributors, r.roster, restores=5)
    ),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_a_forged_record_is_refused(name):
    with pytest.raises(RecordRefused):
        check_record(FORGERIES[name](valid_record()), ROUND, SHAPE, SIGNERS[PEERS[0]])


def restoring(height, repairs):
    record = replace(valid_record(), results=[REF, REF])
    review = next_review(ROUND, record.contributors, record.roster, restores=height, repairs=repairs)
    return replace(record, review=review)


def test_only_a_rollback_lowers_the_rate_and_only_once():
    signer = SIGNERS[PEERS[0]]
    check_record(restoring(2, repairs=1), ROUND, SHAPE, signer)
    for forged in (restoring(2, repairs=2), restoring(4, repairs=1), reviewed(valid_record(), repairs=1)):
        with pytest.raises(RecordRefused):
            check_record(forged, ROUND, SHAPE, signer)
    with pytest.raises(RecordRefused):
        check_record(valid_record(), replace_fields(ROUND, repairs=1), SHAPE, signer)


def test_a_review_is_refused_in_a_run_that_is_not_robust():
    with pytest.raises(RecordRefused, match="rules of another run"):
        check_record(valid_record(), ROUND, MergeShape((16, 16)), SIGNERS[PEERS[0]])


def test_the_previous_proposer_cannot_influence_the_owners():
    rounds = [MergeRound(ROUND.run, bytes([n]) * 32, 5, 0, ROSTER, 12) for n in range(20)]
    assert len({str(owners_in(round_, [*map(contribution, PEERS)], SHAPE)) for round_ in rounds}) == 1


SPARING = MergeShape((16,) * 8, rules=MergeRules(replicas=2, robust=True))
CROWD = [f"peer{number}" for number in range(8)]


def owners_among(peers, declining=()):
    round_ = MergeRound(
        ROUND.run, ROUND.parent, 5, 0, tuple(RosterEntry(peer=p, last_height=4) for p in CROWD), 0
    )
    contributors = [
        Contribution(
            peer=peer, weight=1, moved=[*range(8)], inputs=[REF] * 8, owns=peer not in declining and UNSET
        )
        for peer in peers
    ]
    return owners_in(round_, contributors, SPARING)


@pytest.mark.parametrize("dropped", CROWD)
def test_dropping_a_contributor_moves_only_its_own_partitions(dropped):
    before, after = owners_among(CROWD), owners_among([peer for peer in CROWD if peer != dropped])
    for partition, peers in after.items():
        assert len(set(peers) - {dropped}) == 2
        assert set(peers) >= set(before[partition]) - {dropped}


def test_members_that_decline_own_nothing_unless_fewer_than_half_remain():
    def owners(declining):
        return {peer for peers in owners_among(CROWD, declining).values() for peer in peers}

    assert owners(CROWD[:4]) == set(CROWD[4:])
    assert owners(CROWD[:5]) == set(CROWD)


@pytest.mark.parametrize("fields", [{"owns": False}, {"holder": PEERS[1]}])
def test_the_fields_for_slow_links_are_signed(fields):
    plain = sign_contribution(SIGNERS[PEERS[0]], ROUND, contribution(PEERS[0]))
    signed = sign_contribution(SIGNERS[PEERS[0]], ROUND, replace(contribution(PEERS[0]), **fields))

    def check(offer):
        check_contributions(ROUND.run, ROUND.parent, [offer], [0, 1], SHAPE, SIGNERS[PEERS[1]])

    check(signed)
    with pytest.raises(RecordRefused, match="did not sign"):
        check(replace(plain, **fields))


def test_newcomers_gain_weight_gradually_and_never_more_than_a_quarter_together():
    established, crowd = [f"old{n}" for n in range(8)], [f"new{n}" for n in range(20)]

    def shares(newcomers, accepted):
        standings = [replace(no_standing(peer), accepted=accepted) for peer in newcomers]
        return [
            each.share
            for each in trust_in(list(map(contribution, established + newcomers)), standings, established)
        ]

    assert [shares(crowd[:1], accepted)[-1] for accepted in (0, 16, ACCEPTED_TO_VOTE)] == [1 / 8, 1 / 2, 1]
    assert sum(shares(crowd, ACCEPTED_TO_VOTE)[8:]) == pytest.approx(8 / 4)


def test_a_contribution_without_training_earns_nothing():
    (standing,) = next_standings([], [contribution(PEERS[0], weight=1)], [], height=1, roster=())
    assert (standing.accepted, standing.streak) == (0, 0)


def standing(peer, **fields):
    return replace(no_standing(peer), **{"streak": PROVEN_STREAK, "agreement": PROVEN_AGREEMENT, **fields})


def trusted(standings, voters):
    weighting = Weighting(downweights_newcomers=True, earned=True)
    contributors = [contribution(each.peer) for each in standings]
    return weighting.for_sum(contributors, voters, standings, are_updates=True)[1]


def test_newcomers_that_agree_have_full_weight_but_do_not_judge():
    standings = [no_standing("founder"), *map(standing, CROWD)]
    trust = trusted(standings, {"founder"})
    assert [(each.share, each.is_established) for each in trust] == [(1, True), *[(1, False)] * len(CROWD)]


@pytest.mark.parametrize("lack", [{"streak": PROVEN_STREAK - 1}, {"agreement": PROVEN_AGREEMENT - 1}])
def test_unproven_newcomers_share_a_quarter_of_the_full_weights(lack):
    standings = [no_standing("founder"), standing("friend"), *(standing(peer, **lack) for peer in CROWD)]
    assert sum(each.share for each in trusted(standings, {"founder"})[2:]) == pytest.approx(2 / 4)


def test_proven_newcomers_judge_if_no_voter_contributes():
    trust = trusted([standing("friend"), no_standing("stranger")], {"founder"})
    assert [(each.share, each.is_established) for each in trust] == [(1, True), (1 / 8, False)]


def test_a_proven_newcomer_gets_the_vote_before_an_older_one():
    standings = (standing("newer", accepted=40), standing("older", accepted=90, agreement=0))
    round_ = MergeRound(ROUND.run, ROUND.parent, 96, 0, ROSTER, 0, standings=standings)
    rules = MergeRules(robust=True, weighting=Weighting(earned=True))
    assert {entry.peer for entry in next_roster(round_, ["newer", "older"], rules=rules)} == {
        "newer",
        *PEERS[:3],
    }


def test_standings_and_admissions_count_rotations():
    standings = []
    admissions = []
    for height in range(1, 4 * (ACCEPTED_TO_VOTE + ADMISSION_ROUNDS)):
        offer = contribution(PEERS[0], weight=9)
        standings = next_standings(standings, [offer], [], height=height, roster=(), rotation=4)
        if admitted(standings, PEERS[:1], height=height, proven=(), rotation=4):
            admissions.append(height)
    assert admissions == [4 * ACCEPTED_TO_VOTE]


@pytest.mark.parametrize(("rotation", "expected"), [(1, 2000), (4, 1400)])
def test_one_shard_has_only_its_share_in_the_dispersion(rotation, expected):
    round_ = dataclasses.replace(ROUND, dispersion=1200)
    assert next_dispersion(round_, 2000, MergeRules(agreed_rotation=rotation)) == expected
