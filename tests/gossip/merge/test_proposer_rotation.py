"""Whose turn it is, how long anybody waits, and that no pause grows without bound."""

from __future__ import annotations

import math
import random

import pytest

from gossamer.common.limits import Limits
from gossamer.gossip.merge.acceptor import AcceptorState, promise
from gossamer.gossip.merge.messages import Ballot
from gossamer.gossip.merge.proposer_rotation import BEHIND_S, TURN_PATIENCES, MergeTurns, turns_before
from gossamer.gossip.merge.record import Link, ranking
from gossamer.gossip.merge.timeouts import CALL_FLOOR_S, MergePace
from tests.gossip.merge.world import peer_named
from tests.gossip.world import RUN

LIMITS = Limits()
LINK = Link.genesis(RUN)
RANKED = ranking(LINK.parent, [peer_named(number) for number in range(4)])


def turns_of(peer):
    return MergeTurns(local=peer, pace=MergePace(LIMITS), limits=LIMITS, rng=random.Random(1))


def turn_s(turns, now_s, alive=RANKED):
    return turns.turn_s(LINK.parent, alive, now_s)


def test_nobody_proposes_what_nobody_wants():
    assert turn_s(turns_of(RANKED[0]), 5.0) == math.inf


def test_the_first_goes_at_once_and_each_further_one_a_turn_later():
    for place, peer in enumerate(RANKED):
        turns = turns_of(peer)
        assert turns.due(1, LINK, 5.0)
        assert not turns.due(1, LINK, 6.0)
        assert turn_s(turns, 6.0) == 5.0 + place * LIMITS.merge_turn_s


def test_who_cannot_judge_results_yet_lets_the_others_go_first():
    turns = turns_of(RANKED[0])
    turns.due(1, LINK, 5.0)
    assert turns.turn_s(LINK.parent, RANKED, 6.0, behind=True) == 5.0 + BEHIND_S
    assert turns.turn_s(LINK.parent, RANKED[:1], 6.0, behind=True) == 5.0, "there is nobody else"


def test_a_call_waits_for_the_slowest_step():
    pace = MergePace(LIMITS, slowest_step_s=lambda: 14.0)
    pace.called(0.1)
    assert pace.call_s() == pace.call_s_max() == 28.0
    assert MergePace(LIMITS, slowest_step_s=lambda: 1e9).call_s() == 120.0
    assert MergePace(LIMITS).call_s_max() == LIMITS.merge_call_timeout_s


def test_a_merge_by_hand_waits_for_no_turn_unless_another_is_proposing():
    for peer in RANKED:
        turns = turns_of(peer)
        turns.want_unscheduled(5.0)
        assert turn_s(turns, 5.0) == 5.0
        turns.heard(Ballot(attempt=0, proposer=RANKED[0]), 5.0)
        assert turn_s(turns, 5.0) > 5.0 or peer == RANKED[0]
        turns.decided(Link(RUN, bytes(32), 2, 0, (), 4), RANKED[0], 6.0)
        assert turn_s(turns, 6.0) == math.inf


@pytest.mark.parametrize("attempt", range(9))
def test_the_next_attempt_goes_around(attempt):
    met = Ballot(attempt=attempt, proposer=RANKED[0])
    assert turns_before(RANKED[(attempt + 1) % 4], RANKED, met) == 0
    assert turns_before(RANKED[attempt % 4], RANKED, met) == 3


def test_a_live_proposer_is_waited_for_and_a_dead_one_is_not():
    turns = turns_of(RANKED[1])
    turns.due(1, LINK, 0.0)
    turns.heard(Ballot(attempt=0, proposer=RANKED[0]), 1.0)
    patient_s = turn_s(turns, 1.0)
    assert patient_s == 1.0 + MergePace(LIMITS).patience_s(0)
    assert turns.lost(RANKED[0], 2.0)
    assert not turns.lost(RANKED[2], 2.0)
    assert turn_s(turns, 2.0) == 2.0
    turns.heard(Ballot(attempt=0, proposer=RANKED[0]), 3.0)  # It lives after all.
    assert turn_s(turns, 3.0) == 3.0 + MergePace(LIMITS).patience_s(0)
    # Once the failure detector drops it, the ranking is that of the rest: somebody is next at once.
    rest = RANKED[1:]
    following = turns_of(ranking(LINK.parent, rest)[1 % len(rest)])
    following.due(1, LINK, 0.0)
    following.heard(Ballot(attempt=0, proposer=RANKED[0]), 1.0)
    assert turn_s(following, 4.0, alive=rest) == 4.0


def test_who_lets_its_turn_run_out_comes_after_all_others():
    restless, other = RANKED[0], RANKED[1]
    turns = turns_of(other)
    turns.due(1, LINK, 0.0)
    over_s = TURN_PATIENCES * MergePace(LIMITS).patience_s(0)
    for attempt in range(int(over_s)):
        turns.heard(Ballot(attempt=attempt, proposer=restless), float(attempt))
    assert over_s <= turn_s(turns, over_s) <= over_s + len(RANKED) * LIMITS.merge_turn_s
    own = turns.next_ballot(None)
    turns.heard(own, over_s)
    again = Ballot(attempt=own.attempt + 1, proposer=restless)
    assert not turns.may_call(again, over_s + 1)
    assert turns.may_call(Ballot(attempt=own.attempt + 1, proposer=RANKED[2]), over_s + 1)
    turns.decided(LINK, restless, over_s + 1)
    turns.heard(own, over_s + 1)
    assert turns.may_call(again, over_s + 2), "what it has had decided counts for it"


def test_failures_are_retried_ever_more_slowly_within_a_bound():
    turns = turns_of(RANKED[0])
    turns.due(1, LINK, 0.0)
    pauses = []
    for _ in range(12):
        ballot = turns.next_ballot(None)
        turns.failed(ballot, None, 100.0)
        pauses.append(turn_s(turns, 100.0) - 100.0)
        assert turns.next_ballot(None) > ballot
    assert 0.5 <= pauses[0] <= 1.0
    assert LIMITS.merge_retry_s_max <= max(pauses) <= 1.5 * LIMITS.merge_retry_s_max


def test_a_ballot_is_above_what_an_earlier_life_promised():
    promised = Ballot(attempt=7, proposer=RANKED[3])
    assert turns_of(RANKED[0]).next_ballot(promised) == Ballot(attempt=8, proposer=RANKED[0])


def test_a_commit_ends_what_was_wanted_up_to_its_point():
    turns = turns_of(RANKED[0])
    turns.due(2, LINK, 0.0)
    first = Link(RUN, bytes(32), 2, 1, (), 4)
    turns.decided(first, RANKED[0], 3.0)
    assert turn_s(turns, 3.0, RANKED) < math.inf
    turns.decided(Link(RUN, bytes(32), 3, 2, (), 8), RANKED[0], 4.0)
    assert turn_s(turns, 4.0) == math.inf


def test_waits_follow_what_was_observed_and_forget_it_when_it_misled():
    pace = MergePace(LIMITS)
    assert pace.call_s() == LIMITS.merge_call_timeout_s
    pace.called(0.01)
    assert pace.call_s() == CALL_FLOOR_S
    pace.called(1.0)
    assert pace.call_s() == 4.0
    pace.missed()
    assert pace.call_s() == LIMITS.merge_call_timeout_s
    assert pace.transfer_s(1 << 50) == LIMITS.merge_transfer_timeout_s
    assert pace.transfer_s(10 << 20) == pytest.approx(23.0)


def test_a_claim_to_have_promised_more_leads_to_no_ballot_that_nobody_would_promise():
    turns = turns_of(RANKED[0])
    own = turns.next_ballot(None)
    turns.failed(own, Ballot(attempt=2**40, proposer=RANKED[1]), 5.0)
    following = turns.next_ballot(None)
    state, _ = promise(AcceptorState(parent=LINK.parent, promised=own), following)
    assert state.promised == following
