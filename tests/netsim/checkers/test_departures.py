"""Merges continue promptly, and no checker fails, when members stop, crash and return."""

import random

import msgspec
import pytest
import trio

from gossamer.gossip.merge.paxos.departures import DEPARTURES
from gossamer.netsim.world.queries import is_merging
from gossamer.training.spec.defaults import default_run
from tests.netsim.checked_world import LONG_STEP_S, merging_every, simulate, with_merge
from tests.netsim.waiting import FINE_POLL_S, until
from tests.sim.departures import (
    SPEC,
    contributors,
    cut_off,
    height,
    leave_together,
    majority_returns_behind_a_partition,
    start_and_merge,
    wait_for_full_merge,
    wait_for_two_merges,
)

PROMPTLY_S = 25
"""Enough for two merges of a member alone, ten seconds apart, and far below any timeout."""


def run(script, machines, seed=1):
    spec = with_merge(merging_every(5, step_s=LONG_STEP_S), period_s=30.0, wait_s_max=SPEC.merge.wait_s_max)
    assert simulate(script, machines=machines, seed=seed, spec=spec, step_s=LONG_STEP_S) == []


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize(
    ("machines", "leavers"), [(2, [1]), (2, [0]), (3, [1, 2]), (3, [0, 1]), (5, [0, 2, 3])], ids=str
)
def test_merges_continue_after_clean_stops_and_members_rejoin(machines, leavers):
    async def script(world):
        await start_and_merge(world)
        await leave_together(world, *leavers)
        stayer = world.up()[0]
        for _ in range(3):  # Beyond the merges for which the leavers stay on the roster.
            await wait_for_two_merges(world, stayer.number, PROMPTLY_S)
            assert stayer.node.problems() == []
        for number in leavers:
            await world.start(number)
        await wait_for_full_merge(world, PROMPTLY_S)

    run(script, machines)
    if leavers == [1, 2]:
        assert simulate(script, machines=machines, spec=SPEC) == []


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize("seed", range(2))
def test_stop_during_a_merge_and_quick_return_cause_no_timeout(seed):
    async def script(world):
        rng = random.Random(seed)
        await start_and_merge(world)
        for _ in range(4):
            number = rng.randrange(2)
            await until(lambda: is_merging(world.machines[0].node), PROMPTLY_S, poll_s=FINE_POLL_S)
            await trio.sleep(rng.uniform(0, 0.4))
            await world.leave(number)
            await trio.sleep(rng.choice([0, 6]))
            await world.start(number)
            await wait_for_full_merge(world, PROMPTLY_S)

    run(script, 2, seed)


def test_last_member_to_stop_continues_alone_after_a_restart():
    async def script(world):
        await start_and_merge(world)
        await world.leave(1)
        await world.leave(0)
        await world.start(0)
        await wait_for_two_merges(world, 0, PROMPTLY_S)

    run(script, 2)


def test_first_member_to_stop_waits_for_the_last_and_reports_it():
    async def script(world):
        await start_and_merge(world)
        await world.leave(1)
        await world.leave(0)
        node = await world.start(1)
        await trio.sleep(1)
        before = height(world, 1)
        await trio.sleep(29.5)
        assert height(world, 1) == before
        assert any(world.machines[0].peer[-8:] in text and "60 s" in text for text in node.problems())
        await until(lambda: height(world, 1) > before, 70)

    run(script, 2)


def test_merges_resume_after_all_members_stop_and_return():
    async def script(world):
        await start_and_merge(world)
        await leave_together(world, 0, 1, 2)
        await world.start_all()
        await wait_for_full_merge(world, PROMPTLY_S)

    run(script, 3)


def test_majority_returning_behind_a_network_partition_does_not_fork():
    async def script(world):
        await majority_returns_behind_a_partition(world)
        await wait_for_full_merge(world, PROMPTLY_S)

    run(script, 3)


@pytest.mark.parametrize("how", ["kill", "power cut", "lost goodbye"])
def test_merges_resume_without_a_goodbye_and_the_wait_is_reported(how):
    assert SPEC.merge.period_s == default_run("run").merge.period_s

    async def script(world):
        await start_and_merge(world)
        if how == "lost goodbye":
            cut_off(world, 1)
            await world.leave(1)
        else:
            (world.kill if how == "kill" else world.power_cut)(1)
        await trio.sleep(30)
        node, before = world.machines[0].node, height(world, 0)
        assert any(
            world.machines[1].peer[-8:] in text and "resume within" in text for text in node.problems()
        )
        await until(lambda: height(world, 0) > before, 70)
        assert not any("resume within" in text for text in node.problems())

    run(script, 2)


def test_lone_node_reports_why_its_final_merge_waits():
    short = msgspec.structs.replace(SPEC, train=msgspec.structs.replace(SPEC.train, steps=2500))

    async def script(world):
        await start_and_merge(world)
        world.kill(1)
        node = world.machines[0].node
        await until(lambda: node.phase == "merging", 300)
        await trio.sleep(2)
        assert any("proceeds alone" in text for text in node.problems())
        await until(lambda: node.phase == "finished", 150)
        assert not any("proceeds alone" in text for text in node.problems())

    assert simulate(script, machines=2, spec=short) == []


def test_a_member_whose_goodbye_was_lost_rejoins_at_once():
    async def script(world):
        await start_and_merge(world)
        cut_off(world, 1)
        await world.leave(1)
        world.network.heal()
        await world.start(1)
        await wait_for_full_merge(world, PROMPTLY_S)

    run(script, 2)


def test_a_damaged_departure_is_assumed_to_have_been_announced():
    async def script(world):
        await start_and_merge(world)
        await world.leave(1)
        await world.machines[1].disk.write_atomic(DEPARTURES, b"damaged")
        cut_off(world, 1)
        node = await world.start(1)
        await trio.sleep(5)
        assert node.mode.merger.departures.own is not None
        world.network.heal()
        await wait_for_full_merge(world, 30)

    run(script, 2)


def test_late_joiner_contributes_without_warnings():
    async def script(world):
        founder = await world.start(0)
        await trio.sleep(60)
        await world.start(1, bootstrap=0)
        await wait_for_full_merge(world, 30)
        before = height(world, 0)
        for _ in range(60):
            await trio.sleep(1)
            assert founder.problems() == []
            assert contributors(world, 0) == {0, 1}
        assert height(world, 0) >= before + 9

    run(script, 2)
