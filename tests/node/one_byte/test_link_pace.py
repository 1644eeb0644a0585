import pytest

from gossamer.node.one_byte.link_pace import RATE_INITIAL, RATE_MIN, SPLIT_SHARE, LinkPace


def sent_through(link_per_s, seconds=900, wanted=5000):
    """Send through one queue, whose receiver reports its count. Return the probes sent and those still queued."""
    pace, sent, received = LinkPace(0.0), 0, 0
    for now_s in range(1, seconds):
        sent += pace.grant(wanted, now_s)
        pace.counted(sent, now_s)
        received = min(sent, received + link_per_s)
        if now_s % 4 == 0:
            pace.heard(received, now_s, expected_s=12.0)
    return sent, sent - received


@pytest.mark.parametrize("link_per_s", [50, 700, 3000])
def test_the_rate_fills_a_link_without_a_growing_queue(link_per_s):
    sent, queued = sent_through(link_per_s)
    assert sent > 0.6 * 900 * link_per_s
    assert queued < 60 * link_per_s


def test_a_fast_link_gets_all_that_is_wanted_and_a_dead_one_a_trickle():
    assert sent_through(10**6, wanted=960)[0] > 0.9 * 900 * 960
    assert sent_through(0)[0] < 2 * 900 * RATE_MIN


def test_a_limit_or_a_split_swarm_lowers_the_rate_and_stops_its_growth():
    for options, rate in (({"rate_max": 100}, 100), ({"is_split": True}, SPLIT_SHARE * RATE_INITIAL)):
        pace = LinkPace(0.0)
        for now_s in range(1, 100):
            assert pace.grant(960, now_s, **options) == rate
            pace.heard(0, now_s, expected_s=12.0)
        assert pace.rate == RATE_INITIAL
