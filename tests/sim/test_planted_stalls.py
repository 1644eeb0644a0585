"""The campaign notices if one member can stall or end a run."""

import pytest
from msgspec.structs import replace

from gossamer.netsim import scenario
from gossamer.netsim.plan.registry import load_scenario
from gossamer.netsim.run.runner import run_seed
from tests.sim import planted

pytestmark = pytest.mark.system

CALM = replace(
    load_scenario("users-swarm-test"),
    jobs=(scenario.Job(share_data=True),),
    machines=scenario.MachinesSpec(step_s=8),
    members=scenario.MembersSpec(),
    shifts=scenario.ShiftsSpec(),
    random_faults=scenario.RandomFaultsSpec(),
    fault=(),
)
ONE_OF_TWO_AILS = replace(
    CALM,
    nodes=2,
    duration_s=480,
    liveness=replace(CALM.liveness, last_s=410, ailing_after_s=20, finish_after_s=30),
)
FRIEND_FINISHES_OFFLINE = replace(
    CALM,
    nodes=3,
    duration_s=750,
    fault=(scenario.Partition(at_s=70, machines=(0,)), scenario.Finish(at_s=80, machines=(0,))),
    liveness=scenario.LivenessSpec(last_s=200, core=1),
    expect=(scenario.ExpectSpec(metric="finished_share", at_most=0),),
)


@pytest.mark.parametrize(
    ("plant", "world", "checkers"),
    [
        (planted.only_silence_is_absence, ONE_OF_TWO_AILS, {"expect", "marks"}),
        (planted.any_end_holds, FRIEND_FINISHES_OFFLINE, {"combinations"}),
    ],
    ids=["absence", "combination"],
)
def test_planted_rule_fails_the_campaign(plant, world, checkers):
    assert run_seed(world, 0, emit=lambda line: None).failures == []
    with plant():
        assert checkers & {failure.checker for failure in run_seed(world, 0, emit=lambda line: None).failures}
