"""Under the adaptive schedule, merges follow each other as closely as the majority's connections allow."""

import dataclasses

import pytest
import trio
from msgspec.structs import replace

from gossamer.netsim.world.queries import last_merge_of, merged_share_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import World
from gossamer.node.home.config import UPLINK_SHARE
from gossamer.node.home.traffic_count import LIMITS, Allowance
from tests.netsim.checked_world import STEP_S, simulate
from tests.netsim.plain_specs import plain_spec
from tests.netsim.swarms.adaptive_runs import (
    ADAPTIVE,
    LARGER,
    RUN_S,
    STEPS,
    limit_uplinks,
    merges_with,
    run_to_end,
    set_speeds,
)

SPEC = plain_spec(ADAPTIVE.format(steps=STEPS))
UPLINK = 80_000


def test_equal_members_merge_at_nearly_every_point_and_take_all_their_steps():
    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 1, 1)
        nodes = await world.start_all()
        duration_s, records = await run_to_end(nodes)
        assert duration_s < 1.1 * RUN_S
        assert len(records) >= 0.8 * STEPS / 4
        assert all(len(record.contributors) == 4 for record in records[2:])
        assert [node.step for node in nodes] == [STEPS] * 4
        assert all(1.9 < trainer_of(node).swarm_gain <= 2 for node in nodes)

    assert simulate(script, spec=SPEC) == []


def test_member_with_long_steps_contributes_without_setting_the_pace():
    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 0.5, 0.1)
        nodes = await world.start_all()
        duration_s, records = await run_to_end(nodes)
        assert duration_s < 1.1 * RUN_S
        assert len(records) >= 0.6 * STEPS / 4
        slow = nodes[3]
        assert slow.mode.pace.status().is_slow
        assert 3 <= merges_with(records, world.machines[3]) < len(records) / 3
        assert slow.step >= 0.7 * 0.1 * STEPS
        assert merged_share_of(slow) >= 0.9

    assert simulate(script, spec=SPEC) == []


def test_late_joiners_do_not_prolong_the_run():
    steps = 200

    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 1)
        nodes = [await world.start(0)]
        await trio.sleep(steps * STEP_S / 2)
        nodes += [await world.start(number, bootstrap=0) for number in (1, 2)]
        duration_s, records = await run_to_end(nodes)
        assert duration_s < 0.75 * steps * STEP_S
        assert len(records[-1].contributors) == 3

    assert simulate(script, machines=3, spec=plain_spec(ADAPTIVE.format(steps=steps))) == []


def test_member_short_of_its_last_step_stops_training_at_the_final_merge():
    async def script(world: World) -> None:
        set_speeds(world, 1, 0.5)
        world.machines[1].costs = dataclasses.replace(world.machines[1].costs, evaluate_s=5.0)
        fast, slow = await world.start_all()
        await fast.mode.wait_finished()
        await trio.sleep(1.0)
        step = slow.step
        assert slow.phase == "merging"
        await slow.mode.wait_finished()
        assert slow.step == slow.checkpoints.step == step < 40

    assert simulate(script, machines=2, spec=plain_spec(ADAPTIVE.format(steps=40))) == []


def test_survivors_finish_after_a_crash():
    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 1)
        nodes = await world.start_all()
        await trio.sleep(RUN_S / 4)
        world.kill(2)
        duration_s, _ = await run_to_end(nodes[:2])
        assert duration_s < 0.9 * RUN_S
        assert 1.3 < trainer_of(nodes[0]).swarm_gain < 1.5

    assert simulate(script, machines=3, spec=SPEC) == []


def test_two_members_merge_within_the_smaller_data_budget():
    async def script(world: World) -> None:
        set_speeds(world, 1, 1)
        nodes = await world.start_all()
        budget, machine = 72_000, world.machines[1]

        async def keep_budget() -> None:
            while True:
                nodes[1].contact.allowances = [
                    Allowance(LIMITS[0], budget * 5 // 4, machine.bytes_sent, 86_400)
                ]
                await trio.sleep(1.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_budget)
            _, records = await run_to_end(nodes)
            nursery.cancel_scope.cancel()
        assert 4 <= len(records) < STEPS / 4 / 2
        assert machine.bytes_sent < 1.25 * budget

    assert simulate(script, machines=2, spec=SPEC) == []


@pytest.mark.parametrize(("budget", "is_slowed"), [(2_800_000, True), (400 * 10**6, False)])
def test_the_runs_budget_holds_and_slows_only_a_run_that_needs_more(budget: int, is_slowed: bool):
    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 1)
        _, records = await run_to_end(await world.start_all())
        moved = max(sum(machine.traffic) for machine in world.machines)
        assert moved < budget
        assert (moved > 0.6 * budget, len(records) < STEPS / 4 / 2) == (is_slowed, is_slowed), (
            moved,
            len(records),
        )

    spec = replace(SPEC, schedule=replace(SPEC.schedule, traffic_bytes_max=budget))
    assert simulate(script, machines=3, spec=spec, checked=False, problem=LARGER) == []


def test_a_member_with_a_download_limit_contributes_and_is_told_that_it_cannot_follow():
    async def script(world: World) -> None:
        set_speeds(world, 1, 1, 1)
        nodes = await world.start_all()
        nodes[2].contact.allowances = [Allowance(LIMITS[1], 10_000, 9000, 86_400)]
        await trio.sleep(RUN_S / 2)
        assert "cannot follow" in nodes[2].current_problem()
        assert nodes[2].mode.pace.status().is_slow
        _, records = await run_to_end(nodes)
        assert merges_with(records, world.machines[2]) > 0.8 * len(records) > 0.4 * STEPS / 4

    assert simulate(script, machines=3, spec=SPEC) == []


def test_merges_use_about_the_set_share_of_the_uplink():
    async def script(world: World) -> None:
        limit_uplinks(world, UPLINK, UPLINK, UPLINK)
        duration_s, records = await run_to_end(await world.start_all())
        for machine in world.machines:
            assert 0.6 < machine.bytes_sent / (UPLINK_SHARE * UPLINK * duration_s) < 1.2, len(records)

    assert simulate(script, machines=3, spec=SPEC, checked=False, problem=LARGER) == []


def test_member_with_a_slow_uplink_contributes_without_setting_the_pace():
    async def script(world: World) -> None:
        limit_uplinks(world, 20 * UPLINK, 20 * UPLINK, UPLINK / 2)
        nodes = await world.start_all()
        _, records = await run_to_end(nodes)
        assert len(records) >= 0.5 * STEPS / 4
        assert 3 <= merges_with(records, world.machines[2]) < len(records) / 3
        assert nodes[2].mode.pace.status().own_limit == "uplink"
        assert last_merge_of(nodes[2]).contributed

    assert simulate(script, machines=3, spec=SPEC, checked=False, problem=LARGER) == []
