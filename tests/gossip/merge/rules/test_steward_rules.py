"""A record is valid only if it does what its stewards have decided."""

import pytest
from msgspec.structs import replace

from gossamer.common.cbor import decode, encode
from gossamer.gossip.merge.messages import AcceptedRecord, MergeOffer
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import MergeRound, RecordRefused, next_review
from gossamer.gossip.merge.rules.stewards import check_decisions, decisions_to_carry, results_digest
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import BlockPeers, EndRun, RollBack
from tests.gossip.merge.rules.records import BALLOT, FIRST, PEERS, record_on, ref
from tests.gossip.merge.world import CheapSigner
from tests.gossip.world import RUN

STEWARD = CheapSigner(PEERS[0])
RULES = MergeRules(points=100, stewards=(PEERS[0],))
NONE = Decisions(RUN, RULES.stewards)
ROLLBACK = RollBack(height=1, point=1, results=results_digest(FIRST.results))
THIRD_ROUND = MergeRound.after(record_on(MergeRound.after(FIRST)))


def decided(choice, after=NONE, by=STEWARD):
    return after.deciding(choice, by, 1.0)


def carrying(decisions, round_=THIRD_ROUND, **changes):
    record = record_on(round_)
    return replace(record, **({"decisions": decisions.entries} if decisions.entries else {}), **changes)


def restoring(decisions, **changes):
    review = next_review(THIRD_ROUND, (), THIRD_ROUND.roster, restores=1)
    return carrying(decisions, **{"review": review, "point": 1} | changes)


def check(record, round_=THIRD_ROUND):
    return check_decisions(record, round_, RULES, STEWARD)


def test_only_a_decision_allows_an_early_end():
    check(carrying(decided(EndRun(in_ms=0)), point=101))
    with pytest.raises(RecordRefused, match="no steward has decided"):
        check(carrying(NONE, point=101))


def test_record_cannot_go_back_to_older_decisions():
    end = decided(EndRun(in_ms=0))
    round_ = MergeRound.after(carrying(decided(EndRun(in_ms=None), after=end)))
    for older in (end, NONE):
        with pytest.raises(RecordRefused, match="outdated"):
            check(carrying(older, round_), round_)


@pytest.mark.parametrize("blocked", [PEERS[1], PEERS[3]], ids=["contributor", "voter"])
def test_blocked_member_neither_contributes_nor_votes(blocked):
    with pytest.raises(RecordRefused, match="blocked"):
        check(carrying(decided(BlockPeers(peers=(blocked,)))))


def test_decisions_of_others_and_of_other_runs_are_refused():
    visitor = decided(EndRun(in_ms=0), Decisions(RUN, (PEERS[1],)), by=CheapSigner(PEERS[1]))
    with pytest.raises(RecordRefused, match="not those of stewards"):
        check(carrying(visitor))
    with pytest.raises(RecordRefused, match="did not sign for this run"):
        check(carrying(decided(EndRun(in_ms=0), Decisions(b"\xff" * 32, RULES.stewards))))
    with pytest.raises(RecordRefused, match="not those of stewards"):
        check_decisions(carrying(decided(EndRun(in_ms=0))), THIRD_ROUND, MergeRules(), STEWARD)


def test_rollback_needs_a_decision_and_uses_it_up():
    rollback = decided(ROLLBACK)
    record = restoring(rollback)
    assert check(record)
    with pytest.raises(RecordRefused, match="no steward has decided"):
        check(restoring(NONE))
    round_ = MergeRound.after(record)
    with pytest.raises(RecordRefused, match="no steward has decided"):
        check(carrying(rollback, round_, review=record.review), round_)


@pytest.mark.parametrize("changes", [{"results": [ref("other"), ref("weights")]}, {"point": 2}])
def test_rollback_must_restore_what_was_decided(changes):
    with pytest.raises(RecordRefused, match="does not carry out"):
        check(restoring(decided(ROLLBACK), **changes))


def test_rollback_lowers_the_rate_only_as_decided():
    repair = decided(replace(ROLLBACK, repairs=1))
    review = next_review(THIRD_ROUND, (), THIRD_ROUND.roster, restores=1, repairs=1)
    assert check(restoring(repair, review=review))
    for record in (restoring(repair), restoring(decided(ROLLBACK), review=review)):
        with pytest.raises(RecordRefused, match="does not carry out"):
            check(record)


def test_ordinary_record_leaves_a_pending_rollback_out():
    known = decided(EndRun(in_ms=5), after=decided(ROLLBACK))
    with pytest.raises(RecordRefused, match="does not carry out"):
        check(carrying(known))
    carried = decisions_to_carry(NONE, known, rolls_back=False)
    assert carried.end
    assert not check(carrying(carried))


def test_decisions_fit_into_the_most_deeply_nested_message():
    record = carrying(decided(BlockPeers(peers=(PEERS[4],))))
    offer = MergeOffer(contribution=None, accepted=AcceptedRecord(ballot=BALLOT, record=record))
    assert decode(encode(offer), MergeOffer, bytes_max=1 << 20) == offer
