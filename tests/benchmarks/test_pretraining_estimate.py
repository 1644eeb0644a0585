"""The manual's times are the planner's, and the planner's agree with a trace."""

from pathlib import Path

import pytest

from benchmarks.quality.language.swarms import ALONE_S
from benchmarks.throughput import pretraining_estimate as estimate
from benchmarks.throughput import teaching_estimate
from benchmarks.throughput.roofline import RTX_4090

ROOT = Path(__file__).parents[2]


def test_the_guide_has_the_current_table():
    guide = (ROOT / "docs" / "PRETRAINING.md").read_text("utf-8")
    assert estimate.table() in guide, "see: python -m benchmarks.throughput.pretraining_estimate"


def test_the_readme_has_the_same_times():
    readme = (ROOT / "README.md").read_text("utf-8")
    work = estimate.SizedRun.of(estimate.README_SIZE).work
    assert f"a 360M model | {estimate.duration_text(work, RTX_4090)} |" in readme
    assert f"| {estimate.duration_text(work, RTX_4090, members=4)} |\n" in readme
    assert f"a billion tokens | {ALONE_S / 86_400:.0f} days |" in readme


def test_the_estimate_agrees_with_the_trace():
    run = estimate.SizedRun.of()
    shallow = estimate.SizedRun(run.config | {"num_hidden_layers": 3}, run.spec)
    assert estimate.estimate_over_trace(shallow, RTX_4090) == pytest.approx(1, abs=0.1)


def test_the_results_have_the_current_table_for_teaching():
    results = (ROOT / "docs" / "RESULTS.md").read_text("utf-8")
    assert teaching_estimate.table() in results, "see: python -m benchmarks.throughput.teaching_estimate"
