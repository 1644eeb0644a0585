"""Members space out their merges and checkpoints to stay within their budgets for disk writes."""

from collections import Counter

import pytest
from msgspec.structs import replace

from gossamer.netsim.world.disk import SimDisk
from gossamer.node.estimates.write_budget import DAY_S, WriteBudget
from gossamer.node.weights.pacing import disk_pace
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.checked_world import simulate
from tests.netsim.swarms.adaptive_runs import ADAPTIVE, LARGER, merges_with, run_to_end, set_speeds

STEPS = 600
SPEC = parse_run_spec(ADAPTIVE.format(steps=STEPS).replace("[merge]", "[merge]\nrobust = false"))


async def run_with(world, *budgets):
    set_speeds(world, *[1] * len(budgets))
    nodes = await world.start_all()
    for node, budget in zip(nodes, budgets, strict=True):
        node.write_budget.setting = budget
    return (await run_to_end(nodes))[1]


def test_members_stay_within_their_budget(monkeypatch):
    written, write, budget = Counter(), SimDisk.write_atomic, 7_000_000

    async def counted(disk, path, data, **options):
        written[id(disk)] += len(data)
        await write(disk, path, data, **options)

    async def script(world):
        records = await run_with(world, budget, budget, budget)
        assert 20 < len(records) < STEPS / 4 / 2
        assert all(merges_with(records, machine) > 0.8 * len(records) for machine in world.machines)
        assert all(budget / 3 < size < budget for size in written.values()), written

    monkeypatch.setattr(SimDisk, "write_atomic", counted)
    assert simulate(script, machines=3, spec=SPEC, checked=False, problem=LARGER) == []


def test_a_member_with_a_lower_budget_than_the_majority_keeps_contributing_and_warns(
    monkeypatch, log_entries
):
    monkeypatch.setattr(disk_pace, "OVERRULED_MERGES", 15)
    steps = 200

    async def script(world):
        records = await run_with(world, 10**11, 10**11, 10**5)
        assert merges_with(records, world.machines[2]) > 0.9 * len(records)
        assert len(records) > 0.9 * steps / 4 / 2, "like a slow uplink, it halves the pace at most"

    assert simulate(script, machines=3, spec=replace(SPEC, train=replace(SPEC.train, steps=steps))) == []
    assert sum("merges may write more" in entry["event"] for entry in log_entries) == 1


@pytest.mark.parametrize(("size", "daily_gb"), [(12.6e6, 5), (503e6, 25), (1.2e9, 25)])
def test_checkpoints_of_a_week_long_run_are_minutes_apart(size, daily_gb):
    budget = WriteBudget()
    budget.note_speed(1.0, step=0, steps=round(7 * DAY_S))
    budget.note_speed(0.0, step=9, steps=round(7 * DAY_S))  # A pause changes nothing.
    assert budget.checkpoint_interval_s(size) > 180
    assert size * DAY_S / budget.checkpoint_interval_s(size) == pytest.approx(daily_gb * 1e9)


def test_a_run_without_an_end_slows_down_to_the_daily_budget():
    budget, intervals = WriteBudget(), []
    for step in (1, 3600, 3 * 3600, 10**7):
        budget.note_speed(1.0, step=step, steps=None)
        intervals.append(budget.merge_interval_s(50e9) / 3600)
    assert intervals == pytest.approx([1, 8, 24, 24])
