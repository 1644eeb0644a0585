"""The rules by which a node yields the machine."""

import itertools

import pytest

from gossamer.node.progress.yielding import POLL_S, QUIET_S_MAX, QUIET_S_MIN, BatteryRule, GpuRule


class Gpu:
    def __init__(self):
        self.rule, self.now_s = GpuRule(), 0.0

    def after(self, seconds, **percents):
        for _ in range(round(seconds / POLL_S)):
            self.now_s += POLL_S
            self.rule.observe(self.now_s, percents, is_training=not self.rule.program)
        return self.rule.program

    def seconds_until_free(self):
        return next(polls for polls in itertools.count(1) if not self.after(POLL_S)) * POLL_S


def test_the_battery_counts_after_three_polls_in_a_row():
    rule, applies = BatteryRule(False), ""
    for poll, on_battery in enumerate("0110111001000"):
        rule.observe(poll * POLL_S, on_battery == "1")
        applies += str(int(rule.applies))
    assert applies == "0000001111110"


def test_a_game_pauses_the_node_until_it_has_been_quiet_for_a_minute():
    gpu = Gpu()
    assert [gpu.after(10, game=45), gpu.after(5, game=45)] == ["", "game"]
    assert gpu.after(55) == gpu.after(3600, game=12) == "game"
    assert gpu.seconds_until_free() == QUIET_S_MIN


def test_videos_and_short_bursts_never_pause_the_node():
    gpu = Gpu()
    assert gpu.after(3600, browser=20, player=20) == ""
    assert not any(gpu.after(10, browser=100) or gpu.after(5) for _ in range(20))


@pytest.mark.parametrize(("percent", "program"), [(40, ""), (90, "other")])
def test_only_heavy_use_by_a_second_program_prolongs_the_pause(percent, program):
    gpu = Gpu()
    gpu.after(15, game=45)
    gpu.after(55)
    assert gpu.after(5, other=percent) == (program and "game")
    gpu.rule.observe(gpu.now_s + 10, {"other": percent}, is_training=False)
    assert gpu.rule.program == program


def test_a_program_that_keeps_returning_makes_the_node_wait_longer():
    gpu, waits = Gpu(), []
    for gap_s in (0, 60, 60, 60, 60, 60, 60, 3600):
        gpu.after(gap_s)
        gpu.after(15, render=100)
        waits.append(gpu.seconds_until_free())
    assert waits == [60, 120, 240, 480, 960, QUIET_S_MAX, QUIET_S_MAX, 60]
