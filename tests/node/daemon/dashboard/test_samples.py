"""How much a model is asked to write for the page, by what it takes."""

import pytest

from gossamer.node.daemon.dashboard.samples import (
    BYTES_MAX,
    BYTES_MIN,
    PAUSE_S_MIN,
    SHARE,
    Allowance,
    Written,
)


@pytest.mark.parametrize(
    ("cpu_s_per_byte", "least", "most"),
    [(1e-6, BYTES_MAX, BYTES_MAX), (0.005, 40, 60), (1.0, BYTES_MIN, BYTES_MIN)],
)
def test_slow_models_write_less_and_none_takes_more_than_its_share(
    cpu_s_per_byte: float, least: int, most: int
) -> None:
    allowance, spent_s, paused_s = Allowance(), 0.0, 0.0
    for _ in range(20):
        cpu_s = allowance.bytes * cpu_s_per_byte
        spent_s += cpu_s
        paused_s += allowance.pause_s(Written("", "", cpu_s))
    assert least <= allowance.bytes <= most
    assert spent_s <= SHARE * paused_s * 1.001


def test_nodes_that_take_turns_write_more_often() -> None:
    assert Allowance().pause_s(Written("", "", 0.3, writers=3)) == pytest.approx(0.1 / SHARE)
    assert Allowance().pause_s(None) == PAUSE_S_MIN
