"""Proposer rotation, adaptive timeouts and bounded backoff."""

import math
import random

import pytest

from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import Ballot
from gossamer.gossip.merge.paxos.acceptor import AcceptorState, promise
from gossamer.gossip.merge.paxos.proposer_rotation import (
    BEHIND_S,
    TURN_LIMIT_FACTOR,
    ProposerRotation,
    turns_before,
)
from gossamer.gossip.merge.rules.record import MergeRound, ranking
from gossamer.gossip.merge.timeouts import CALL_FLOOR_S, STRAGGLER_ROUNDS, MergeTimeouts, limits_for_model
from tests.gossip.merge.world import peer_named
from tests.gossip.world import RUN

LIMITS = Limits()
ROUND = MergeRound.genesis(RUN)
RANKED = ranking(ROUND.parent, [peer_named(number) for number in range(4)])


def rotation_of(peer):
    return ProposerRotation(local=peer, timeouts=MergeTimeouts(LIMITS), limits=LIMITS, rng=random.Random(1))


def turn_s(rotation, now_s, alive=RANKED):
    return rotation.turn_s(ROUND.parent, alive, now_s)


def test_no_proposal_unless_a_merge_is_wanted():
    assert turn_s(rotation_of(RANKED[0]), 5.0) == math.inf


def test_proposers_are_staggered_by_one_turn():
    for rank, peer in enumerate(RANKED):
        rotation = rotation_of(peer)
        assert rotation.due(1, ROUND, 5.0)
        assert not rotation.due(1, ROUND, 6.0)
        assert turn_s(rotation, 6.0) == 5.0 + rank * LIMITS.merge_turn_s


def test_member_that_is_behind_lets_others_propose_first():
    rotation = rotation_of(RANKED[0])
    rotation.due(1, ROUND, 5.0)
    assert rotation.turn_s(ROUND.parent, RANKED, 6.0, behind=True) == 5.0 + BEHIND_S
    assert rotation.turn_s(ROUND.parent, RANKED[:1], 6.0, behind=True) == 5.0, "no other member is alive"


def test_a_call_waits_for_the_slowest_step():
    timeouts = MergeTimeouts(LIMITS, slowest_step_s=lambda: 14.0)
    timeouts.observe_call(0.1)
    assert timeouts.call_s() == timeouts.call_s_max() == 28.0
    assert MergeTimeouts(LIMITS, slowest_step_s=lambda: 1e9).call_s() == 120.0
    assert MergeTimeouts(LIMITS).call_s_max() == LIMITS.merge_call_timeout_s


def test_manual_merge_starts_at_once_unless_another_member_is_proposing():
    for peer in RANKED:
        rotation = rotation_of(peer)
        rotation.want_unscheduled(5.0)
        assert turn_s(rotation, 5.0) == 5.0
        rotation.heard(Ballot(attempt=0, proposer=RANKED[0]), 5.0)
        assert turn_s(rotation, 5.0) > 5.0 or peer == RANKED[0]
        rotation.decided(MergeRound(RUN, bytes(32), 2, 0, (), 4), RANKED[0], 6.0)
        assert turn_s(rotation, 6.0) == math.inf


@pytest.mark.parametrize("attempt", range(9))
def test_attempts_rotate_through_the_ranking(attempt):
    highest = Ballot(attempt=attempt, proposer=RANKED[0])
    assert turns_before(RANKED[(attempt + 1) % 4], RANKED, highest) == 0
    assert turns_before(RANKED[attempt % 4], RANKED, highest) == 3


def test_a_live_proposer_is_waited_for_and_a_dead_one_is_not():
    rotation = rotation_of(RANKED[1])
    rotation.due(1, ROUND, 0.0)
    rotation.heard(Ballot(attempt=0, proposer=RANKED[0]), 1.0)
    deadline_s = turn_s(rotation, 1.0)
    assert deadline_s == 1.0 + MergeTimeouts(LIMITS).silence_s(0)
    assert rotation.lost(RANKED[0], 2.0)
    assert not rotation.lost(RANKED[2], 2.0)
    assert turn_s(rotation, 2.0) == 2.0
    rotation.heard(Ballot(attempt=0, proposer=RANKED[0]), 3.0)  # It is alive after all.
    assert turn_s(rotation, 3.0) == 3.0 + MergeTimeouts(LIMITS).silence_s(0)
    # Once the failure detector drops it, the remaining members are ranked anew and one of them is next at once.
    rest = RANKED[1:]
    following = rotation_of(ranking(ROUND.parent, rest)[1 % len(rest)])
    following.due(1, ROUND, 0.0)
    following.heard(Ballot(attempt=0, proposer=RANKED[0]), 1.0)
    assert turn_s(following, 4.0, alive=rest) == 4.0


def test_proposer_whose_turn_expired_ranks_last():
    stalling, other = RANKED[0], RANKED[1]
    rotation = rotation_of(other)
    rotation.due(1, ROUND, 0.0)
    over_s = TURN_LIMIT_FACTOR * MergeTimeouts(LIMITS).silence_s(0)
    for attempt in range(int(over_s)):
        rotation.heard(Ballot(attempt=attempt, proposer=stalling), float(attempt))
    assert over_s <= turn_s(rotation, over_s) <= over_s + len(RANKED) * LIMITS.merge_turn_s
    own = rotation.next_ballot(None)
    rotation.heard(own, over_s)
    again = Ballot(attempt=own.attempt + 1, proposer=stalling)
    assert not rotation.may_call(again, over_s + 1)
    assert rotation.may_call(Ballot(attempt=own.attempt + 1, proposer=RANKED[2]), over_s + 1)
    rotation.decided(ROUND, stalling, over_s + 1)
    rotation.heard(own, over_s + 1)
    assert rotation.may_call(again, over_s + 2), "deciding a round restores its rank"


def test_backoff_grows_up_to_a_bound():
    rotation = rotation_of(RANKED[0])
    rotation.due(1, ROUND, 0.0)
    pauses = []
    for _ in range(12):
        ballot = rotation.next_ballot(None)
        rotation.failed(ballot, None, 100.0)
        pauses.append(turn_s(rotation, 100.0) - 100.0)
        assert rotation.next_ballot(None) > ballot
    assert 0.5 <= pauses[0] <= 1.0
    assert LIMITS.merge_retry_s_max <= max(pauses) <= 1.5 * LIMITS.merge_retry_s_max


def test_next_ballot_exceeds_a_promise_from_before_a_restart():
    promised = Ballot(attempt=7, proposer=RANKED[3])
    assert rotation_of(RANKED[0]).next_ballot(promised) == Ballot(attempt=8, proposer=RANKED[0])


def test_commit_clears_requests_up_to_its_point():
    rotation = rotation_of(RANKED[0])
    rotation.due(2, ROUND, 0.0)
    first = MergeRound(RUN, bytes(32), 2, 1, (), 4)
    rotation.decided(first, RANKED[0], 3.0)
    assert turn_s(rotation, 3.0, RANKED) < math.inf
    rotation.decided(MergeRound(RUN, bytes(32), 3, 2, (), 8), RANKED[0], 4.0)
    assert turn_s(rotation, 4.0) == math.inf


def test_timeouts_follow_observations_and_reset_after_a_miss():
    timeouts = MergeTimeouts(LIMITS)
    assert timeouts.call_s() == LIMITS.merge_call_timeout_s
    timeouts.observe_call(0.01)
    assert timeouts.call_s() == CALL_FLOOR_S
    timeouts.observe_call(1.0)
    assert timeouts.call_s() == 4.0
    timeouts.reset_calls()
    assert timeouts.call_s() == LIMITS.merge_call_timeout_s


def test_the_wait_for_a_straggler_follows_the_majority_and_is_short_for_a_repeated_one():
    timeouts, late, size = MergeTimeouts(LIMITS), RANKED[:1], 10 << 20
    assert timeouts.grace_s(late, size, 0.1) == 23.0
    assert timeouts.grace_s(late, size, 100.0) == 300.0
    timeouts.note_straggler(late[0])
    for _ in range(STRAGGLER_ROUNDS):
        assert timeouts.grace_s(late, size, 100.0) == 50.0
        assert timeouts.grace_s(RANKED[:2], size, 100.0) == 300.0, "another holder may still deliver"
        timeouts.note_straggler(late[0])
        timeouts.decided(None)
    assert timeouts.grace_s(late, size, 100.0) == 300.0
    timeouts.is_final = True
    assert timeouts.grace_s(late, size, 0.1) == math.inf


def test_a_proposer_gets_as_long_as_merges_take_but_one_stalled_round_changes_nothing():
    timeouts = MergeTimeouts(LIMITS)
    usual_s = timeouts.silence_s(0)
    timeouts.decided(200.0)
    assert timeouts.silence_s(0) == usual_s
    timeouts.decided(100.0)
    assert timeouts.silence_s(0) == timeouts.call_s() + 200.0


def test_timeouts_grow_only_with_models_above_one_gibibyte():
    assert limits_for_model(LIMITS, 1 << 30) == LIMITS
    double, largest = (MergeTimeouts(limits_for_model(LIMITS, size)) for size in (2 << 30, 8 << 30))
    assert (double.call_s(), double.transfer_s_max) == (20.0, 1200.0)
    assert (largest.call_s(), largest.transfer_s_max) == (80.0, 3600.0)


def test_a_proposer_that_was_refused_its_turn_preempts_only_after_its_backoff():
    pair = RANKED[:2]
    rotation = rotation_of(pair[0])
    rotation.want(0.0)
    rotation.heard(Ballot(attempt=0, proposer=pair[1]), 0.0)
    rotation.objected(pair[1], 0.0)
    for _ in range(4):
        rotation.failed(rotation.next_ballot(None), None, 10.0)
    rotation.heard(Ballot(attempt=9, proposer=pair[1]), 10.0)
    assert turn_s(rotation, 10.0, pair) == 10.0
    rotation.met_other_turn()
    assert turn_s(rotation, 10.0, pair) >= 10.0 + MergeTimeouts(LIMITS).retry_s(4)


def test_huge_nack_does_not_lead_to_an_unacceptable_ballot():
    rotation = rotation_of(RANKED[0])
    own = rotation.next_ballot(None)
    rotation.failed(own, Ballot(attempt=2**40, proposer=RANKED[1]), 5.0)
    following = rotation.next_ballot(None)
    state, _ = promise(AcceptorState(parent=ROUND.parent, promised=own), following)
    assert state.promised == following


def test_request_for_this_round_only_gives_up_a_point_that_is_no_longer_near():
    for this_round_only, point in ((True, 3), (False, 9)):
        rotation = rotation_of(RANKED[0])
        rotation.due(9, ROUND, 0.0, this_round_only=this_round_only)
        rotation.reconsider(ROUND, is_near=lambda point: point <= 3)
        assert turn_s(rotation, 1.0) <= 1.0
        rotation.due(3, ROUND, 1.0, this_round_only=this_round_only)
        assert rotation.point(ROUND) == point


def test_each_objection_makes_a_proposer_wait_longer():
    rotation = rotation_of(RANKED[0])
    rotation.due(1, ROUND, 0.0)
    waits_s, now_s = [], 0.0
    for attempt in range(5):
        rotation.heard(Ballot(attempt=attempt, proposer=RANKED[0]), now_s)
        rotation.met_objection(now_s)
        waits_s.append(turn_s(rotation, now_s) - now_s)
        now_s += waits_s[-1]
    assert [wait_s / waits_s[0] for wait_s in waits_s] == pytest.approx([1, 2, 3, 4, 4])


def test_proposer_that_meets_an_objection_lets_all_others_go_first():
    rotation = rotation_of(RANKED[0])
    rotation.due(1, ROUND, 0.0)
    rotation_s = MergeTimeouts(LIMITS).silence_s(0) + len(RANKED) * LIMITS.merge_turn_s
    rotation.heard(Ballot(attempt=0, proposer=RANKED[0]), 0.0)
    rotation.met_objection(0.0)
    assert turn_s(rotation, 0.0) == rotation_s
    for attempt, now_s in enumerate((5.0, 10 * rotation_s), 1):
        rotation.heard(Ballot(attempt=attempt, proposer=RANKED[attempt]), now_s)
        rotation.objected(RANKED[attempt], now_s)
        waits_s = turn_s(rotation, now_s) - now_s
        assert (waits_s == pytest.approx(rotation_s)) == (attempt == 1), "but not forever"
    rotation.decided(ROUND, RANKED[1], now_s)
    rotation.due(2, ROUND, now_s)
    assert turn_s(rotation, now_s) <= now_s + len(RANKED) * LIMITS.merge_turn_s


def test_failed_attempt_does_not_defend_its_turn():
    local, other = RANKED[:2]
    rotation = rotation_of(local)
    rotation.heard(Ballot(attempt=0, proposer=other), 0.0)
    rotation.objected(other, 0.0)
    rotation.heard(own := rotation.next_ballot(None), 1.0)
    assert not rotation.may_call(Ballot(attempt=2, proposer=other), 2.0)
    rotation.failed(own, None, 2.0)
    assert rotation.may_call(Ballot(attempt=2, proposer=other), 3.0)
