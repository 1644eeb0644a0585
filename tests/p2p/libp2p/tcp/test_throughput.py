"""Classifying a link as fast from the timing of reads."""

import pytest

from gossamer.p2p.libp2p.tcp.throughput import FAST_FOR_S, FRAME_S_MAX, LinkSpeed

MESSAGE_BYTES = 64 << 10


def after_burst() -> LinkSpeed:
    speed = LinkSpeed()
    speed.read(100, 0.0, emptied=True)
    speed.read(4 * MESSAGE_BYTES, 0.001, emptied=False)
    return speed


def test_one_burst_marks_link_fast_for_minutes() -> None:
    speed = after_burst()
    speed.read(100, 60.0, emptied=True)
    assert speed.is_fast(FAST_FOR_S - 1)
    assert not speed.is_fast(FAST_FOR_S + 1)


def test_backlog_is_not_a_burst() -> None:
    speed = LinkSpeed()
    speed.read(100, 0.0, emptied=True)
    for number in range(8):
        speed.read(4 * MESSAGE_BYTES, 1.0 + number / 1e4, emptied=number == 7)
    assert not speed.is_fast(1.1)


def test_single_message_is_not_a_burst() -> None:
    speed = LinkSpeed()
    speed.read(100, 0.0, emptied=True)
    speed.read(MESSAGE_BYTES, 0.0, emptied=True)
    assert not speed.is_fast(0.0)


@pytest.mark.parametrize(("took_s", "fast"), [(FRAME_S_MAX / 2, True), (2 * FRAME_S_MAX, False)])
def test_each_bulk_frame_updates_estimate(took_s: float, fast: bool) -> None:
    speed = after_burst()
    speed.frame_begins(200.0)
    assert speed.is_fast(200.0 + took_s) == fast
    speed.frame_ends(200.0 + took_s)
    assert speed.is_fast(200.0 + FAST_FOR_S) == fast
