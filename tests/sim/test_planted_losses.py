"""Every cause excuses only a limited loss of steps, in each single run."""

from unittest.mock import patch

import pytest
import trio

from gossamer.gossip.merge.history.catch_up import MergeCatchUp
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.fork_choice import dwarfs
from gossamer.netsim.checkers.disks import CheckpointDurability
from gossamer.netsim.plan.registry import load_scenario, parse_scenario
from gossamer.netsim.run.runner import run_seed
from gossamer.netsim.world.queries import have_one_head, height_of, wait_for_height
from gossamer.node.weights.checkpointer import Checkpointer
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import caught, merging_every, simulate
from tests.netsim.waiting import until

MARKED = """
learner = { dimension = 4096, marks = 2048, heterogeneity = 0.3, learning_rate = 1e-4 }
liveness = { last_s = 150, core = 1 }
"""
CRASH = f"""
name = "crash"
nodes = 2
machines.step_s = 10
duration_s = 600
fault = [{{ kind = "kill", machines = [1], at_s = 400, for_s = 10 }}]
{MARKED}
run = {{ name = "crash", exchange.every_steps = 50, train.steps = 100 }}
"""
REFUSED = f"""
name = "refused"
nodes = 3
machines.step_s = 20
duration_s = 1400
fault = [{{ kind = "partition", machines = [0], at_s = 150 }}]
{MARKED}
run = {{ name = "refused", exchange.every_steps = 4, merge.newcomers = "earned" }}
"""
"""Without held-out data, strangers refuse every branch."""


def lost_steps(scenario, seed=0):
    return [
        each.what
        for each in run_seed(scenario, seed, emit=lambda _: None).failures
        if each.checker == "marks"
    ]


def test_a_crash_may_cost_only_some_minutes():
    async def never(_):
        pass

    assert lost_steps(parse_scenario(CRASH)) == []
    with (
        patch.object(Checkpointer, "take", never),
        patch.object(CheckpointDurability, "fail", lambda *_: None),
    ):
        assert "lacks" in lost_steps(parse_scenario(CRASH))[0]


def test_a_refused_branch_may_not_be_a_large_part_of_the_run():
    assert "have cost" in lost_steps(parse_scenario(REFUSED))[0]


@pytest.mark.parametrize(("seed", "lost_max"), [(310018, 7), (310010, 2)], ids=["final-merge", "rivals-end"])
def test_members_take_no_steps_that_the_final_merge_would_lack(seed, lost_max):
    """In the first seed, the founder sleeps through the end of the run with seven unmerged steps."""
    scenario = load_scenario("users-swarm-test")
    result = run_seed(scenario, seed, emit=lambda _: None)
    assert result.failures == []
    assert result.summary["steps_late"] <= lost_max
    with patch.object(Merger, "is_ending", False):
        assert lost_steps(scenario, seed)


def test_a_member_that_was_not_away_may_not_drop_even_a_short_branch():
    async def script(world):
        founder, *others = await world.start_all()
        await wait_for_height(founder, 2)
        world.fault_free_since_s = None
        world.network.split(lambda peer: peer == founder.contact.local)
        world.pause(0)
        await trio.sleep(100)
        await founder.mode.merge_now(200)
        await until(lambda: height_of(others[0]) > height_of(founder) + 20, 400)
        world.network.heal()
        await until(lambda: have_one_head([founder, *others]), 200)

    with patch.object(MergeCatchUp, "_is_stub_beside", lambda self, theirs: dwarfs(theirs, self._own)):
        failures = simulate(script, machines=3, spec=for_strangers(merging_every(12, step_s=3)), step_s=3)
    assert "fork-choice" in caught(failures)
