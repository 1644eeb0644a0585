"""Whether a run learns, by its losses: a run that fails says so, and one that does well is left alone."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable

import pytest

from gossamer.node.loss_monitor import LossWatch, loss_of_guessing, merged_problem
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from tests.netsim.world.test_world import SPEC

ONE_BYTE = parse_run_spec('name = "one"\ninit = "shared"\n[one_byte]\nstep_size = 0.05\n')
TUNED = parse_run_spec('name = "tuned"\ninit = "shared"\n[model]\nkind = "huggingface"\nname = "a/b"\n')
EXAMPLES = parse_run_spec(
    'name = "mlp"\n[model]\nkind = "mlp"\ninputs = 4\nclasses = 10\n[data]\nsource = "npz"\n[train]\nsteps = 400\n'
)


def watched(spec: RunSpec, losses: Iterable[float], *, before: int = 0) -> LossWatch:
    watch = LossWatch(spec)
    for step, loss in enumerate(losses, before + 1):
        watch.took(step, 1, loss)
    return watch


def falling(start: float, end: float, steps: int, *, noise: float = 0.3, seed: int = 0) -> list[float]:
    rng = random.Random(seed)
    return [end + (start - end) * math.exp(-5 * step / steps) + rng.gauss(0, noise) for step in range(steps)]


@pytest.mark.parametrize("spec", [SPEC, ONE_BYTE, TUNED, EXAMPLES], ids=lambda spec: spec.name)
@pytest.mark.parametrize("seed", range(5))
def test_a_run_that_learns_is_left_alone(spec: RunSpec, seed: int) -> None:
    start = (loss_of_guessing(spec) or 3.9) + 0.2  # Initial weights are a little worse than guessing.
    losses = falling(start, start / 2, 400, seed=seed)
    for steps in (1, 20, 100, 400):
        assert watched(spec, losses[:steps]).problem() == ""
    assert watched(spec, losses).problem(finished=True) == ""


def test_a_short_trouble_is_no_reason_for_a_word() -> None:
    losses = [*falling(5.6, 3.0, 100), *([9.0] * 40), *falling(5.6, 3.0, 60), *([math.inf] * 10)]
    for steps in range(len(losses)):
        assert watched(SPEC, losses[:steps]).problem() == ""


@pytest.mark.parametrize(
    ("spec", "losses", "said", "change"),
    [
        (SPEC, [47.0] * 100, "worse than guessing, which comes to 5.55", "learning_rate under [optimizer]"),
        (ONE_BYTE, [47.0] * 100, "worse than guessing, which comes to 5.55", "step_size under [one_byte]"),
        (EXAMPLES, [3.0] * 100, "worse than guessing, which comes to 2.30", "learning_rate"),
        (TUNED, [3.9] * 20 + [7.5] * 100, "worse than it was when the run began", "learning_rate"),
        (SPEC, [math.nan] * 20, "the last 20 steps have taught the model nothing", "learning_rate"),
    ],
)
def test_a_run_that_fails_says_why_and_what_to_change(
    spec: RunSpec, losses: list[float], said: str, change: str
) -> None:
    problem = watched(spec, losses).problem()
    assert said in problem
    assert f"lower {change}" in problem


def test_who_came_later_does_not_know_how_a_trained_model_began() -> None:
    assert watched(TUNED, [7.5] * 100, before=300).problem() == ""


def test_a_run_that_ends_where_it_began_has_learned_nothing() -> None:
    watch = watched(SPEC, [5.54] * 200)
    assert watch.problem() == ""
    assert "raise steps" in watch.problem(finished=True)


@pytest.mark.parametrize(
    ("spec", "merged", "at_start", "said"),
    [
        (SPEC, None, None, ""),
        (SPEC, 3.0, None, ""),
        (SPEC, 6.2, None, "worse than guessing"),
        (TUNED, 3.4, 3.9, ""),
        (TUNED, 3.91, 3.9, ""),
        (TUNED, 4.3, 3.9, "worse than the one that the run began with"),
        (TUNED, 4.3, None, ""),
    ],
)
def test_a_merged_model_is_judged_by_what_is_held_out(
    spec: RunSpec, merged: float | None, at_start: float | None, said: str
) -> None:
    problem = merged_problem(spec, merged, at_start)
    assert said in problem
    assert bool(problem) == bool(said)
