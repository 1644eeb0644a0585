"""Which lines count as quick, by when their bytes are read."""

from __future__ import annotations

import pytest

from gossamer.p2p.libp2p.tcp.throughput import FRAME_S_MAX, REMEMBERED_S, LineSpeed

MESSAGE_BYTES = 64 << 10


def after_burst() -> LineSpeed:
    speed = LineSpeed()
    speed.read(100, 0.0, emptied=True)
    speed.read(4 * MESSAGE_BYTES, 0.001, emptied=False)
    return speed


def test_one_burst_counts_for_some_minutes() -> None:
    speed = after_burst()
    speed.read(100, 60.0, emptied=True)
    assert speed.is_quick(REMEMBERED_S - 1)
    assert not speed.is_quick(REMEMBERED_S + 1)


def test_what_has_piled_up_while_nobody_read_is_no_burst() -> None:
    speed = LineSpeed()
    speed.read(100, 0.0, emptied=True)
    for number in range(8):
        speed.read(4 * MESSAGE_BYTES, 1.0 + number / 1e4, emptied=number == 7)
    assert not speed.is_quick(1.1)


def test_a_single_message_proves_nothing() -> None:
    speed = LineSpeed()
    speed.read(100, 0.0, emptied=True)
    speed.read(MESSAGE_BYTES, 0.0, emptied=True)
    assert not speed.is_quick(0.0)


@pytest.mark.parametrize(("took_s", "quick"), [(FRAME_S_MAX / 2, True), (2 * FRAME_S_MAX, False)])
def test_each_bulk_frame_tells_anew(took_s: float, quick: bool) -> None:
    speed = after_burst()
    speed.frame_begins(200.0)
    assert speed.is_quick(200.0 + took_s) == quick
    speed.frame_ends(200.0 + took_s)
    assert speed.is_quick(200.0 + REMEMBERED_S) == quick
