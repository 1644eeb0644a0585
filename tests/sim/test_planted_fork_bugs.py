"""Bugs in the healing of a fork are caught, and the same fork heals without them."""

import pytest
import trio

from gossamer.netsim.checkers.branches import Combinations
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.plan.registry import parse_scenario
from gossamer.netsim.results import SeedResult
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.world.queries import head_record_of, wait_for_height
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import until
from tests.sim import planted

TWO_AND_ONE = """
name = "fork"
nodes = 3
duration_s = 130
machines = { step_s = 1 }
learner = { dimension = 4096, marks = 2048, heterogeneity = 0.3, learning_rate = 1e-4 }
fault = [{ kind = "partition", machines = [2], at_s = 25 }]
# A merge follows the healing before the branches are combined, so that the partition excuses no lost step.
liveness = { last_s = 70, core = 1 }
[run]
name = "fork"
exchange.every_steps = 12
merge.period_s = 5
merge.wait_s_max = 5
"""
STRANGERS = TWO_AND_ONE + 'merge.newcomers = "earned"'
"""They have no held-out data to judge a branch by, so they refuse it."""


def heal(toml: str = TWO_AND_ONE) -> SeedResult:
    return run_seed(parse_scenario(toml), 0, emit=lambda line: None)


@pytest.mark.parametrize("toml", [TWO_AND_ONE, STRANGERS], ids=["friends", "strangers"])
def test_fork_heals_and_loses_steps_only_if_a_branch_is_refused(toml):
    result = heal(toml)
    assert result.failures == []
    assert result.summary["forks"] >= 1
    assert result.summary["combinations"]
    assert bool(result.summary["steps_dropped"]) == (toml == STRANGERS)


BUGS = [
    (planted.branch_left_out, TWO_AND_ONE, "combinations", "is not the mean"),
    (planted.shares_count_from_genesis, TWO_AND_ONE, "combinations", "is not the mean"),
    (planted.harmless_branch_dropped, TWO_AND_ONE, "combinations", "does no harm"),
    (planted.branch_absorbed_twice, TWO_AND_ONE, "combinations", "absorbed twice"),
    (planted.rank_beats_work, TWO_AND_ONE, "fork-choice", "of its tokens"),
    (planted.progress_lost_on_reunion, TWO_AND_ONE, "lost-work", "discards"),
    (planted.dropped_branch_not_reported, STRANGERS, "marks", "reports 0 dropped steps"),
]


@pytest.mark.parametrize(("plant", "toml", "checker", "what"), BUGS, ids=[bug[0].__name__ for bug in BUGS])
def test_planted_bug_is_caught(plant, toml, checker, what):
    with plant():
        failures = heal(toml).failures
    assert any(failure.checker == checker and what in failure.what for failure in failures), failures


def test_marks_alone_reveal_a_branch_that_records_claim_to_contain(monkeypatch):
    monkeypatch.setattr(Combinations, "fail", lambda *_: None)
    with planted.branch_left_out():
        assert [(failure.checker, failure.machine) for failure in heal().failures] == [("marks", 2)]


def test_strangers_that_drop_a_harmless_branch_are_caught():
    async def script(world):
        world.measures = ["curve"]
        world.machines[0].compute.slowness = 0.5
        founder, voter, _ = await world.start_all()
        await wait_for_height(founder, 2)
        world.fault_free_since_s = None
        world.network.split(lambda peer: peer == founder.contact.local)
        await trio.sleep(80)
        world.network.heal()
        await until(lambda: head_record_of(voter).combines, 60)

    spec = for_strangers(merging_every(12, step_s=2))
    problem = QuadraticProblem(heterogeneity=0.1, learning_rate=1e-3)
    with planted.harmless_branch_dropped():
        failures = simulate(script, machines=3, spec=spec, problem=problem, step_s=2)
    assert any("does no harm" in failure.what for failure in failures), failures
