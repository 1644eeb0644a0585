"""Swarms that differ between seeds, and the checks of members outside the core."""

import pytest
import trio
from msgspec.structs import replace

from gossamer.netsim import scenario
from gossamer.netsim.checkers import resumption, shared_head
from gossamer.netsim.plan import draw
from gossamer.netsim.plan.registry import ScenarioError, load_scenario, with_changes
from gossamer.netsim.plan.validation import check_scenario
from gossamer.netsim.results import Event, Sample
from gossamer.netsim.run.runner import run_seed
from gossamer.node.weights.volunteering import Volunteering
from tests.netsim.checked_world import caught, merging_every, simulate

USERS = load_scenario("users-swarm-test")
CALM = replace(
    USERS,
    nodes=2,
    duration_s=100,
    jobs=(scenario.Job(share_data=True),),
    machines=scenario.MachinesSpec(step_s=4),
    members=scenario.MembersSpec(),
    shifts=scenario.ShiftsSpec(),
    random_faults=scenario.RandomFaultsSpec(),
    liveness=scenario.LivenessSpec(),
    fault=(),
    expect=(),
)


def lines_of(world, kind, seed=0):
    lines = []
    assert run_seed(world, seed, emit=lines.append).failures == []
    return [line for line in lines if isinstance(line, kind)]


def test_seeds_have_every_size_and_late_members_join_while_the_founder_works():
    plans = [draw.plan(USERS, seed) for seed in range(60)]
    swarms = [plan.apply_to(USERS) for plan in plans]
    assert {swarm.nodes for swarm in swarms} == set(range(2, 9))
    assert 0 < sum(swarm.scale.enlarges for swarm in swarms) < 20
    assert any(plan.job.keeper and plan.routers[-1] == 0 and plan.late_joins_s for plan in plans)
    for plan in plans:
        until_s = plan.shifts[0].end_s if plan.shifts else plan.calm_at_s
        assert all(0 < at_s < until_s for at_s in plan.late_joins_s.values())
        assert all(shift.start_s >= plan.late_joins_s.get(shift.machine, 0) for shift in plan.shifts)


@pytest.mark.parametrize(
    ("changes", "named"),
    [({"members.fewest": 1}, "keepers"), ({"jobs.0.change.duration_s": 10}, r"jobs\[0\]")],
)
def test_swarms_that_cannot_run_are_refused(changes, named):
    with pytest.raises(ScenarioError, match=named):
        check_scenario(with_changes(USERS, changes))


def test_lives_are_drawn_for_friends_and_strangers_and_leave_the_rest_of_a_seed_alone():
    plain = with_changes(USERS, {"members.founder_leaves": 0, "members.all_off": 0})
    plans = {seed: draw.plan(USERS, seed) for seed in range(60)}
    assert {plan.job.public for plan in plans.values() if plan.founder_leaves_s and plan.outage} == {
        False,
        True,
    }
    for seed, plan in plans.items():
        before, outage = draw.plan(plain, seed), plan.outage
        assert [each.name for each in plan.faults] == [each.name for each in before.faults]
        assert (plan.routers, plan.late_joins_s) == (before.routers, before.late_joins_s)
        if outage:
            assert plan.calm_at_s == before.calm_at_s + outage.for_s
            shifts = [shift for number in range(len(plan.routers)) for shift in plan.shifts_of(number)]
            assert all(each.end_s <= outage.at_s or each.start_s >= outage.at_s + 3600 for each in shifts)


ORPHANED = replace(
    CALM,
    nodes=3,
    duration_s=700,
    jobs=(scenario.Job(share_data=True, public=True),),
    members=scenario.MembersSpec(founder_leaves=1, all_off=1),
    liveness=scenario.LivenessSpec(last_s=550, core=1, reunion_s_max=400, finish_after_s=10, settled_s=10),
    expect=(scenario.ExpectSpec(metric="finished_share", at_least=1),),
)


def test_volunteers_resume_after_hours_without_their_founder():
    events = lines_of(ORPHANED, Event)
    assert [event.machines for event in events if event.detail == "for good"] == [[0]]
    assert [event.machines for event in events if event.what == "phase"] == [[1, 2]] * 2


def test_volunteers_that_wait_for_ever_are_caught(monkeypatch):
    monkeypatch.setattr(resumption, "IDLE_S_MAX", 300.0)
    monkeypatch.setattr(Volunteering, "must_wait", property(lambda _: trio.current_time() > 3600))
    assert "resumption" in caught(run_seed(ORPHANED, 0, emit=lambda line: None).failures)


def test_a_late_member_starts_at_its_time():
    world = replace(CALM, duration_s=20, members=scenario.MembersSpec(late=1))
    starts_s = [event.at_s for event in lines_of(world, Event) if event.what == "start"]
    assert starts_s == [0, draw.plan(world, 0).late_joins_s[1]]


def test_a_partition_cuts_off_all_machines_behind_a_router():
    outage = scenario.Partition(at_s=20, machines=("founder",))
    world = replace(CALM, nodes=3, members=scenario.MembersSpec(shared_router=0.5), fault=(outage,))
    seed = next(seed for seed in range(100) if draw.plan(world, seed).routers == (0, 1, 0))
    assert lines_of(replace(world, timer_slack_s=0), Sample, seed)[-1].seen == [2, 1, 2]


def test_a_suspended_machine_is_killed_instead_of_stopped():
    faults = scenario.Suspend(at_s=5, machines=(1,)), scenario.Leave(at_s=10, machines=(1,))
    events = lines_of(replace(CALM, duration_s=20, fault=faults), Event)
    assert [event.detail for event in events if event.what == "stop"] == ["killed"]


def test_a_seed_ends_once_it_has_settled_and_counts_the_steps_of_all_members():
    liveness = scenario.LivenessSpec(last_s=950, core=0.5, ailing_after_s=500, settled_s=10)
    finish = scenario.Finish(at_s=45, machines=("all",))
    world = replace(CALM, duration_s=1000, liveness=liveness, fault=(finish,))
    result = run_seed(world, 0, emit=lambda line: None)
    assert result.failures == []
    assert result.summary["finished_share"] == 1
    assert result.virtual_s < 300
    assert result.summary["steps_marked"] > 1.5 * 45 / 4


@pytest.mark.parametrize(
    ("healing_s_max", "heals", "passes"), [(20.0, True, False), (200.0, True, True), (200.0, False, False)]
)
def test_heads_may_differ_for_longer_only_if_they_agree_in_the_end(monkeypatch, healing_s_max, heals, passes):
    monkeypatch.setattr(shared_head, "APART_S_MAX", 10.0)

    async def script(world):
        await world.start_all()
        world.core = (0, 1)
        await trio.sleep(15)
        world.network.split(lambda peer: peer == world.machines[2].peer)
        await trio.sleep(35)
        if heals:
            world.network.heal()
            await trio.sleep(40)

    spec = merging_every(10, step_s=0.5)
    failures = simulate(script, machines=3, spec=spec, step_s=0.5, healing_s_max=healing_s_max)
    assert ("shared-head" not in caught(failures)) == passes


def test_a_member_outside_the_core_must_share_its_head(monkeypatch):
    monkeypatch.setattr(shared_head, "APART_S_MAX", 10.0)

    async def script(world):
        await world.start_all()
        world.core = (0, 1)
        await trio.sleep(15)
        world.network.split(lambda peer: peer == world.machines[2].peer)
        await trio.sleep(45)

    failures = simulate(script, machines=3, spec=merging_every(10, step_s=0.5), step_s=0.5)
    assert "shared-head" in caught(failures)
    assert failures[0].at_s > 25
