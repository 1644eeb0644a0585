"""The length and rate of the dashboard's samples depend on their CPU cost."""

import pytest

from gossamer.node.daemon.dashboard.samples import (
    BYTES_MAX,
    BYTES_MIN,
    PAUSE_S_MIN,
    SHARE,
    GeneratedSample,
    SampleBudget,
    shown_text,
)


@pytest.mark.parametrize(
    ("cpu_s_per_byte", "least", "most"),
    [(1e-6, BYTES_MAX, BYTES_MAX), (0.005, 40, 60), (1.0, BYTES_MIN, BYTES_MIN)],
)
def test_slow_models_generate_less_and_stay_within_the_cpu_share(
    cpu_s_per_byte: float, least: int, most: int
) -> None:
    budget, spent_s, paused_s = SampleBudget(), 0.0, 0.0
    for _ in range(20):
        cpu_s = budget.bytes * cpu_s_per_byte
        spent_s += cpu_s
        paused_s += budget.pause_s(GeneratedSample("", "", cpu_s))
    assert least <= budget.bytes <= most
    assert spent_s <= SHARE * paused_s * 1.001


def test_samples_are_more_frequent_when_nodes_take_turns() -> None:
    assert SampleBudget().pause_s(GeneratedSample("", "", 0.3, writers=3)) == pytest.approx(0.1 / SHARE)
    assert SampleBudget().pause_s(None) == PAUSE_S_MIN


def test_sample_is_shown_with_its_question_or_prompt() -> None:
    assert shown_text("", {"text": "Arr!", "question": "Hello?"}) == "> Hello?\n\nArr!"
    assert shown_text("def ", {"text": "f():", "question": None}) == "def f():"
