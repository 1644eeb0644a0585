"""Bugs in the healing of a fork are caught, and the same fork heals without them."""

import pytest

from gossamer.netsim.checkers.branches import Combinations
from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.training.spec.recipe_rules import LATEST
from tests.sim import planted

TWO_AND_ONE = """
name = "fork"
nodes = 3
duration_s = 130
machines = {{ step_s = 1 }}
learner = {{ dimension = 4096, marks = 2048, heterogeneity = 0.3, learning_rate = 1e-4 }}
fault = [{{ kind = "partition", machines = [2], at_s = 25 }}]
# A merge follows the healing before the branches are combined, so that the partition excuses no lost step.
liveness = {{ last_s = 70, core = 1 }}
[run]
name = "fork"
recipe = {recipe}
exchange.every_steps = 12
merge = {{ period_s = 5, wait_s_max = 5 }}
"""


def heal(recipe: int) -> SeedResult:
    return run_seed(parse_scenario(TWO_AND_ONE.format(recipe=recipe)), 0, emit=lambda line: None)


@pytest.mark.parametrize("recipe", [2, LATEST])
def test_fork_heals_and_loses_steps_only_if_branches_are_not_combined(recipe):
    result = heal(recipe)
    assert result.failures == []
    assert result.summary["forks"] >= 1
    assert bool(result.summary["combinations"]) == (recipe == LATEST)
    assert bool(result.summary["steps_dropped"]) == (recipe == 2)


BUGS = [
    (planted.branch_left_out, LATEST, "combinations", "is not the mean"),
    (planted.shares_count_from_genesis, LATEST, "combinations", "is not the mean"),
    (planted.harmless_branch_dropped, LATEST, "combinations", "does no harm"),
    (planted.branch_absorbed_twice, LATEST, "combinations", "absorbed twice"),
    (planted.rank_beats_work, LATEST, "fork-choice", "of its tokens"),
    (planted.progress_lost_on_reunion, LATEST, "lost-work", "discards"),
    (planted.majority_yields, 2, "fork-choice", "ranks higher"),
    (planted.dropped_branch_not_reported, 2, "marks", "reports 0 dropped steps"),
]


@pytest.mark.parametrize(("plant", "recipe", "checker", "what"), BUGS, ids=[bug[0].__name__ for bug in BUGS])
def test_planted_bug_is_caught(plant, recipe, checker, what):
    with plant():
        failures = heal(recipe).failures
    assert any(failure.checker == checker and what in failure.what for failure in failures), failures


def test_marks_alone_reveal_a_branch_that_records_claim_to_contain(monkeypatch):
    monkeypatch.setattr(Combinations, "fail", lambda *_: None)
    with planted.branch_left_out():
        assert [(failure.checker, failure.machine) for failure in heal(LATEST).failures] == [("marks", 2)]
