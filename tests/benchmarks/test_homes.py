"""The three-homes benchmark runs the README's commands and evaluates its observations correctly."""

from math import inf

import pytest

from benchmarks.homes.machine import ObservedMerge
from benchmarks.homes.readme import README, instructions, option
from benchmarks.homes.walkthrough import Gaps, conflicting_heights, longest_gap, summary
from gossamer.node.status import MergeReport


def merge(at_s, height, weights="aa"):
    report = MergeReport(
        record=f"record {height}",
        height=height,
        contributors=[],
        weights_hash=weights,
        contributed=True,
        loss_before=None,
        loss_merged=None,
        duration_s=1.0,
    )
    return ObservedMerge(at_s, report)


def test_readme_has_the_commands_that_the_benchmark_runs():
    readme = instructions(README.read_text(encoding="utf-8"))
    assert {"--model", "--data"} <= set(readme.start)
    assert option(readme.start, "--wait-for") == "2"
    assert readme.join[2].startswith("gossamer:join/")
    assert readme.resume == ("gossamer", "run")
    assert f'"{option(readme.export, "--out")}"' in readme.use_model


def test_new_readme_command_is_not_skipped():
    text = README.read_text(encoding="utf-8").replace("\ngossamer join", "\ngossamer doctor\ngossamer join")
    with pytest.raises(ValueError, match="gossamer doctor"):
        instructions(text)


def test_gap_is_measured_from_the_previous_merge_at_the_slowest_member():
    fast = [merge(0, 1), merge(10, 2), merge(35, 3), merge(45, 4), merge(145, 5)]
    slow = [merge(0, 1), merge(10, 2), merge(38, 3), merge(45, 4)]
    assert longest_gap([fast, slow], 15, 50) == 28
    assert longest_gap([fast], 50, inf) == 100


def test_different_weights_at_one_height_are_detected():
    assert conflicting_heights([merge(0, 1), merge(1, 1), merge(9, 2), merge(9, 2, "bb")]) == [2]


def test_run_fails_if_it_misses_a_target_or_does_not_finish():
    lines = summary([Gaps(5, 30, 150), Gaps(5, 30.5, 20), Gaps(5, 10, 151), None])
    assert lines[-1] == "1 of 4 runs passed"
    assert all("MISSED" in line for line in lines[1:3])
    assert summary([None]) == ["0 of 1 runs passed"]
