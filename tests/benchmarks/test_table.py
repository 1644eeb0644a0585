"""The README and the simulations follow the one table of speeds, whose estimates agree with a trace."""

import re

import pytest

from benchmarks.quality.pretraining import swarms as pretraining_swarms
from benchmarks.throughput import headlines, table
from benchmarks.throughput.pretraining_estimate import SizedRun, estimate_over_trace
from benchmarks.throughput.roofline import RTX_4090

README = (table.DOCS.parent / "README.md").read_text("utf-8")


def test_the_manual_has_the_current_tables():
    for page, text in table.updated_pages().items():
        assert page.read_text("utf-8") == text, f"run: {table.COMMAND}"


def test_no_other_page_states_a_speed():
    pages = {page.name: page.read_text("utf-8") for page in table.DOCS.glob("*.md")} | {"README.md": README}
    assert [name for name, text in pages.items() if re.search(r"\d tokens/s", text)] == ["RESULTS.md"]


def test_the_readme_has_the_same_times():
    assert f"a billion tokens | {table.TEACHING.duration_text} |" in README
    assert f"a 360M model | {table.PRETRAINING.duration_text} |" in README


def test_the_readme_divides_the_worth_by_the_measured_lead_of_the_fastest_other_trainer():
    lead = table.FASTEST_OTHER.tokens_per_s / table.OURS.tokens_per_s
    row = re.search(r"\| \*\*([\d.]+)\*\* \| \*\*([\d.]+)\*\* \| ([\d.]+) and ([\d.]+) \(Unsloth\)", README)
    four, sixteen, *against = map(float, row.groups())
    assert [four, sixteen] == list(headlines.WORTHS.values())
    assert against == pytest.approx([four / lead, sixteen / lead], abs=0.05)


def test_the_simulated_swarms_have_the_speeds_of_the_table():
    assert pytest.approx(table.PRETRAINING.duration_s, rel=0.01) == pretraining_swarms.ALONE_S


def test_the_estimate_agrees_with_the_trace():
    run = SizedRun.of()
    shallow = SizedRun(run.config | {"num_hidden_layers": 3}, run.spec)
    assert estimate_over_trace(shallow, RTX_4090) == pytest.approx(1, abs=0.1)


def test_the_estimate_reproduces_the_step_that_was_measured():
    assert 0.8 < table.estimate_for_h200() / table.OURS.tokens_per_s < 1.2
