"""Member states from the timing of heartbeats."""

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
    """Deliver a heartbeat ``late_s`` after its creation, from a member whose clock is ``clock_s`` ahead."""
    members.record_heartbeat(PEER, heartbeat(**fields), now_s, sent_s=now_s - late_s + clock_s)


def heartbeat_age_s(members, now_s):
    """Return the estimated age of the last heartbeat of PEER."""
    ((_, _, ago_s),) = members.latest_heartbeats(now_s)
    return ago_s


def after_beats(interval_s, count=50):
    members = MemberTable(local=ME)
    for beat in range(count):
        hear(members, beat * interval_s, step=beat)
    return members, (count - 1) * interval_s


def test_member_is_alive_only_after_its_second_heartbeat():
    members = MemberTable(local=ME)
    hear(members, 0.0)
    assert members.state(PEER, 0.0) == "suspect"
    hear(members, 1.0, step=1)
    assert members.state(PEER, 1.0) == "alive"
    assert members.alive(1.0) == [PEER]


def test_connection_confirms_a_member_and_disconnect_makes_it_suspect():
    members = MemberTable(local=ME)
    hear(members, 0.0)
    members.connected(PEER)
    assert members.state(PEER, 0.5) == "alive"
    members.disconnected(PEER)
    assert members.state(PEER, 0.6) == "suspect"
    hear(members, 0.7, step=1)
    assert members.state(PEER, 0.7) == "alive"


def test_regular_member_becomes_suspect_at_the_minimum_deadline_and_then_gone():
    members, last_s = after_beats(1.0)
    assert members.state(PEER, last_s + SUSPECT_S_MIN) == "alive"
    assert members.state(PEER, last_s + SUSPECT_S_MIN + 0.1) == "suspect"
    assert members.state(PEER, last_s + GONE_FACTOR * SUSPECT_S_MIN + 0.1) == "gone"


@pytest.mark.parametrize("interval_s", [6.0, 12.0])
def test_slow_member_gets_a_longer_deadline(interval_s):
    members, last_s = after_beats(interval_s)
    assert members.state(PEER, last_s + interval_s) == "alive"


def test_deadline_is_capped():
    members, last_s = after_beats(1000.0)
    assert members.state(PEER, last_s + SUSPECT_S_MAX + 0.1) == "suspect"
    assert members.state(PEER, last_s + GONE_FACTOR * SUSPECT_S_MAX + 0.1) == "gone"


def test_departure_and_return_take_effect_immediately():
    members, last_s = after_beats(1.0)
    hear(members, last_s + 1, leaving=True)
    assert members.state(PEER, last_s + 1) == "left"
    hear(members, last_s + 2)
    assert members.state(PEER, last_s + 2) == "alive"
    assert members.statistics(last_s + 2) == {"alive": 1, "suspect": 0, "gone": 0, "left": 0}


def test_unknown_peers_and_the_local_node_are_not_members():
    members, last_s = after_beats(1.0)
    members.record_heartbeat(ME, heartbeat(), 0.0, sent_s=0.0)
    members.forget(PEER)
    assert members.members(last_s) == []
    assert members.get(PEER, last_s) is None
    assert members.state(PEER, last_s) == "gone"
    assert members.unheard_s(PEER, last_s) == float("inf")


@pytest.mark.parametrize("clock_s", [0.0, 7e5, -7e5])
def test_heartbeat_age_is_independent_of_the_clock_offset(clock_s):
    members = MemberTable(local=ME)
    for beat, late_s in enumerate([3.0, 0.1, 2.0, 4.0]):
        hear(members, 10.0 + 4 * beat, late_s=late_s, clock_s=clock_s)
    assert heartbeat_age_s(members, 25.0) == pytest.approx(3.0 + 4.0 - 0.1), "the fastest took 0.1 s"


def test_clock_offset_is_reset_after_a_suspend_or_restart():
    members, last_s = after_beats(2.0)
    hear(members, last_s + 2, clock_s=-3600.0)
    assert heartbeat_age_s(members, last_s + 2) == 0.0, "a suspend is not a transit delay"
    hear(members, last_s + 4, clock_s=-3600.0, late_s=1.0)
    assert heartbeat_age_s(members, last_s + 4) == pytest.approx(1.0)


def test_clock_drift_is_tracked():
    members = MemberTable(local=ME)
    for beat in range(5000):
        hear(members, 2.0 * beat, clock_s=-1e-4 * 2 * beat)
    assert heartbeat_age_s(members, 2.0 * 4999) == pytest.approx(0.0, abs=0.01)


def test_deadline_grows_with_the_number_of_active_members():
    members = MemberTable(local=ME)
    for number in range(100):
        members.record_heartbeat(PeerId(str(number)), heartbeat(), 0.0, sent_s=0.0)
    deadline_s = 3 * heartbeat_interval_s(100)
    for peer, now_s, state in ((PEER, 0.0, "alive"), (PeerId("late"), 1000.0, "gone")):
        for beat_s in (now_s, now_s + HEARTBEAT_S_MIN):
            members.record_heartbeat(peer, heartbeat(), beat_s, sent_s=beat_s)
        assert members.state(peer, now_s + deadline_s) == state
