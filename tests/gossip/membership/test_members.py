"""Member states from the timing of heartbeats."""

from __future__ import annotations

import pytest

from gossamer.gossip.membership.members import (
    GONE_FACTOR,
    HEARTBEAT_S_MIN,
    SUSPECT_S_MAX,
    SUSPECT_S_MIN,
    MemberTable,
    heartbeat_interval_s,
)
from gossamer.p2p.transport import PeerId
from tests.gossip.world import heartbeat

ME, PEER = PeerId("me"), PeerId("peer")


def hear(members, now_s, *, late_s=0.0, clock_s=0.0, **fields):
    """Have ``members`` hear a heartbeat ``late_s`` after it was made, by a clock that is ``clock_s`` ahead."""
    members.heard(PEER, heartbeat(**fields), now_s, said_s=now_s - late_s + clock_s)


def said_ago_s(members, now_s):
    """How old the last heartbeat of PEER is taken to be."""
    ((_, _, ago_s),) = members.latest_heartbeats(now_s)
    return ago_s


def after_beats(interval_s, count=50):
    members = MemberTable(local=ME)
    for beat in range(count):
        hear(members, beat * interval_s, step=beat)
    return members, (count - 1) * interval_s


def test_one_heartbeat_is_hearsay_and_two_prove_life():
    members = MemberTable(local=ME)
    hear(members, 0.0)
    assert members.state(PEER, 0.0) == "suspect"
    hear(members, 1.0, step=1)
    assert members.state(PEER, 1.0) == "alive"
    assert members.alive(1.0) == [PEER]


def test_a_connection_proves_life_and_losing_it_casts_doubt_until_the_next_heartbeat():
    members = MemberTable(local=ME)
    hear(members, 0.0)
    members.connected(PEER)
    assert members.state(PEER, 0.5) == "alive"
    members.disconnected(PEER)
    assert members.state(PEER, 0.6) == "suspect"
    hear(members, 0.7, step=1)
    assert members.state(PEER, 0.7) == "alive"


def test_a_regular_member_is_suspect_at_the_floor_and_gone_after_it():
    members, last_s = after_beats(1.0)
    assert members.state(PEER, last_s + SUSPECT_S_MIN) == "alive"
    assert members.state(PEER, last_s + SUSPECT_S_MIN + 0.1) == "suspect"
    assert members.state(PEER, last_s + GONE_FACTOR * SUSPECT_S_MIN + 0.1) == "gone"


@pytest.mark.parametrize("interval_s", [6.0, 12.0])
def test_a_slow_member_stretches_its_own_deadline(interval_s):
    members, last_s = after_beats(interval_s)
    assert members.state(PEER, last_s + interval_s) == "alive"


def test_no_member_stretches_its_deadline_beyond_the_cap():
    members, last_s = after_beats(1000.0)
    assert members.state(PEER, last_s + SUSPECT_S_MAX + 0.1) == "suspect"
    assert members.state(PEER, last_s + GONE_FACTOR * SUSPECT_S_MAX + 0.1) == "gone"


def test_goodbye_counts_at_once_and_a_return_too():
    members, last_s = after_beats(1.0)
    hear(members, last_s + 1, leaving=True)
    assert members.state(PEER, last_s + 1) == "left"
    hear(members, last_s + 2)
    assert members.state(PEER, last_s + 2) == "alive"
    assert members.statistics(last_s + 2) == {"alive": 1, "suspect": 0, "gone": 0, "left": 0}


def test_strangers_and_ourselves_are_no_members():
    members, last_s = after_beats(1.0)
    members.heard(ME, heartbeat(), 0.0, said_s=0.0)
    members.forget(PEER)
    assert members.members(last_s) == []
    assert members.get(PEER, last_s) is None
    assert members.state(PEER, last_s) == "gone"
    assert members.unheard_s(PEER, last_s) == float("inf")


@pytest.mark.parametrize("clock_s", [0.0, 7e5, -7e5])
def test_how_old_a_word_is_counts_from_when_it_was_said_whatever_the_clocks_say(clock_s):
    members = MemberTable(local=ME)
    for beat, late_s in enumerate([3.0, 0.1, 2.0, 4.0]):
        hear(members, 10.0 + 4 * beat, late_s=late_s, clock_s=clock_s)
    assert said_ago_s(members, 25.0) == pytest.approx(3.0 + 4.0 - 0.1), "the quickest was under way for 0.1 s"


def test_a_clock_that_stood_still_or_began_anew_is_compared_from_the_beginning():
    members, last_s = after_beats(2.0)
    hear(members, last_s + 2, clock_s=-3600.0)
    assert said_ago_s(members, last_s + 2) == 0.0, "an hour's sleep is not an hour on the way"
    hear(members, last_s + 4, clock_s=-3600.0, late_s=1.0)
    assert said_ago_s(members, last_s + 4) == pytest.approx(1.0)


def test_clocks_that_come_apart_are_followed():
    members = MemberTable(local=ME)
    for beat in range(5000):
        hear(members, 2.0 * beat, clock_s=-1e-4 * 2 * beat)
    assert said_ago_s(members, 2.0 * 4999) == pytest.approx(0.0, abs=0.01)


def test_the_more_members_are_there_the_longer_one_may_be_silent_and_the_gone_do_not_count():
    members = MemberTable(local=ME)
    for number in range(100):
        members.heard(PeerId(str(number)), heartbeat(), 0.0, said_s=0.0)
    deadline_s = 3 * heartbeat_interval_s(100)
    for peer, now_s, state in ((PEER, 0.0, "alive"), (PeerId("late"), 1000.0, "gone")):
        for beat_s in (now_s, now_s + HEARTBEAT_S_MIN):
            members.heard(peer, heartbeat(), beat_s, said_s=beat_s)
        assert members.state(peer, now_s + deadline_s) == state
