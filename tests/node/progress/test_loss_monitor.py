"""The loss monitor warns about failing runs and stays silent about healthy ones."""

import math
import random
from collections.abc import Iterable

import pytest

from gossamer.node.progress.loss_monitor import LossMonitor, loss_of_guessing, merged_problem
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from tests.netsim.world.text_runs import SPEC

ONE_BYTE = parse_run_spec('name = "one"\ninit = "shared"\n[one_byte]\nstep_size = 0.05\n')
TUNED = parse_run_spec('name = "tuned"\ninit = "shared"\n[model]\nkind = "huggingface"\nname = "a/b"\n')
EXAMPLES = parse_run_spec(
    'name = "mlp"\n[model]\nkind = "mlp"\ninputs = 4\nclasses = 10\n[data]\nsource = "npz"\n[train]\nsteps = 400\n'
)


def monitored(spec: RunSpec, losses: Iterable[float], *, before: int = 0) -> LossMonitor:
    monitor = LossMonitor(spec)
    for step, loss in enumerate(losses, before + 1):
        monitor.update(step, 1, loss)
    return monitor


def falling(start: float, end: float, steps: int, *, noise: float = 0.3, seed: int = 0) -> list[float]:
    rng = random.Random(seed)
    return [end + (start - end) * math.exp(-5 * step / steps) + rng.gauss(0, noise) for step in range(steps)]


@pytest.mark.parametrize("spec", [SPEC, ONE_BYTE, TUNED, EXAMPLES], ids=lambda spec: spec.name)
@pytest.mark.parametrize("seed", range(5))
def test_learning_run_has_no_warning(spec: RunSpec, seed: int) -> None:
    start = (loss_of_guessing(spec) or 3.9) + 0.2  # Initial weights are a little worse than guessing.
    losses = falling(start, start / 2, 400, seed=seed)
    for steps in (1, 20, 100, 400):
        assert monitored(spec, losses[:steps]).problem() == ""
    assert monitored(spec, losses).problem(finished=True) == ""


def test_brief_spike_has_no_warning() -> None:
    losses = [*falling(5.6, 3.0, 100), *([9.0] * 40), *falling(5.6, 3.0, 60), *([math.inf] * 10)]
    for steps in range(len(losses)):
        assert monitored(SPEC, losses[:steps]).problem() == ""


@pytest.mark.parametrize(
    ("spec", "losses", "expected", "change"),
    [
        (SPEC, [47.0] * 100, "worse than guessing (loss 5.55)", "learning_rate under [optimizer]"),
        (ONE_BYTE, [47.0] * 100, "worse than guessing (loss 5.55)", "step_size under [one_byte]"),
        (EXAMPLES, [3.0] * 100, "worse than guessing (loss 2.30)", "learning_rate"),
        (TUNED, [3.9] * 20 + [7.5] * 100, "worse than it was when the run began", "learning_rate"),
        (SPEC, [math.nan] * 20, "20 steps were skipped", "learning_rate"),
    ],
)
def test_failing_run_gets_a_warning_with_advice(
    spec: RunSpec, losses: list[float], expected: str, change: str
) -> None:
    problem = monitored(spec, losses).problem()
    assert expected in problem
    assert f"lower {change}" in problem


def test_late_joiner_has_no_baseline_for_a_pretrained_model() -> None:
    assert monitored(TUNED, [7.5] * 100, before=300).problem() == ""


def test_a_run_that_ends_where_it_began_has_learned_nothing() -> None:
    monitor = monitored(SPEC, [5.54] * 200)
    assert monitor.problem() == ""
    assert "raise steps" in monitor.problem(finished=True)


@pytest.mark.parametrize(
    ("spec", "merged", "at_start", "expected"),
    [
        (SPEC, None, None, ""),
        (SPEC, 3.0, None, ""),
        (SPEC, 6.2, None, "worse than guessing"),
        (TUNED, 3.4, 3.9, ""),
        (TUNED, 3.91, 3.9, ""),
        (TUNED, 4.3, 3.9, "worse than the initial model"),
        (TUNED, 4.3, None, ""),
    ],
)
def test_merged_model_is_judged_by_held_out_loss(
    spec: RunSpec, merged: float | None, at_start: float | None, expected: str
) -> None:
    problem = merged_problem(spec, merged, at_start)
    assert expected in problem
    assert bool(problem) == bool(expected)


def test_displayed_loss_keeps_up_in_a_short_run() -> None:
    losses = [0.02 + 3.5 * math.exp(-step / 2.5) for step in range(20)]
    assert monitored(TUNED, losses).loss == pytest.approx(0.02, abs=0.02)


def test_first_loss_after_a_restart_weighs_no_more_than_the_next() -> None:
    assert monitored(SPEC, [3.0], before=500).loss == 3.0
    assert monitored(SPEC, [3.0, 1.0], before=500).loss == pytest.approx(2.0, abs=0.03)


def test_displayed_loss_is_smooth_late_in_a_run() -> None:
    assert monitored(SPEC, [1.0, 3.0] * 200).loss == pytest.approx(2.0, abs=0.05)


def test_a_hugging_face_model_from_scratch_is_compared_with_guessing() -> None:
    new = parse_run_spec('name = "new"\nmodel = { kind = "huggingface", from_scratch = true }')
    assert "learned nothing" in monitored(new, [6.9] * 200).problem(finished=True, vocabulary=1000)
    assert monitored(new, [6.0] * 200).problem(finished=True, vocabulary=1000) == ""
    assert monitored(TUNED, [6.9] * 200).problem(finished=True, vocabulary=1000) == ""
