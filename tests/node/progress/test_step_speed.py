"""The smoothed speed ignores a pause, and follows a lasting change at once."""

import pytest

from gossamer.node.progress.step_speed import SpeedSmoother


def step_time_after(*durations_s):
    smoother, speed = SpeedSmoother(), 0.0
    for seconds in durations_s:
        speed = smoother.updated(speed, 1, seconds)
    return 1 / speed


@pytest.mark.parametrize(("before_s", "after_s"), [(3, 28), (100, 12)])
def test_a_lasting_change_shows_after_three_steps(before_s, after_s):
    assert step_time_after(*[before_s] * 100, *[after_s] * 3) == pytest.approx(after_s)


@pytest.mark.parametrize("odd_s", [[3600], [60, 60, 3, 60, 60], [7, 7, 7]], ids=["sleep", "gaps", "brief"])
def test_a_passing_delay_hardly_changes_the_speed(odd_s):
    assert step_time_after(*[3] * 100, *odd_s) < 4
