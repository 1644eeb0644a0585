"""Shifts, sleep and timer slack."""

import pytest
import trio

from gossamer.netsim.plan import draw
from gossamer.netsim.plan.registry import ScenarioError, load_scenario, variant_of, with_changes
from gossamer.netsim.plan.validation import check_scenario
from gossamer.netsim.world.determinism import SimClock, fast_sleep, sim_clock
from tests.netsim.checked_world import simulate


def test_every_member_but_the_keeper_has_a_shift_a_day_with_exact_timers():
    scenario = variant_of(load_scenario("week"), "keeper")
    plan = draw.plan(scenario, 0)
    days = [(shift.start_s // 86400, shift.machine) for shift in plan.shifts]
    assert days == [(day, machine) for day in range(7) for machine in range(4)]
    periods = list(plan.quiet_periods(scenario))
    assert sum(period.end_s - period.start_s for period in periods) > 0.9 * scenario.duration_s
    for period in periods:
        assert period.end_s < plan.calm_at_s
        assert all(shift.end_s < period.start_s or period.end_s < shift.start_s for shift in plan.shifts)


def test_timers_are_late_only_until_the_slack_ends():
    async def main():
        sim_clock().coalesce_timers(5.0, until_s=12.0)
        times_s = []
        for _ in range(2):
            await trio.sleep(1)
            times_s.append(trio.current_time())
            with trio.move_on_after(1):
                await trio.sleep_forever()
            times_s.append(trio.current_time())
        return times_s

    with fast_sleep():
        assert trio.run(main, clock=SimClock()) == [5, 10, 12, 13]


def test_sleeping_machine_does_nothing_until_it_wakes():
    async def script(world):
        other, sleeper = await world.start_all()

        def activity():
            beat = sleeper.contact.registers.get(sleeper.contact.local, "heartbeat")
            return beat.sequence, sleeper.step

        await trio.sleep(5.5)  # A step that ends at this very moment would still be counted.
        before = activity()
        with world.asleep(1):
            await trio.sleep(40)
            assert activity() == before
            assert len(other.contact.swarm.alive()) == 1
        await trio.sleep(40)
        assert all(now > then for now, then in zip(activity(), before, strict=True))
        assert len(other.contact.swarm.alive()) == 2

    assert simulate(script, machines=2, step_s=1.0, checked=False) == []


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"keepers": 4}, "are keepers"),
        ({"shifts.share": 1.5}, "may not fit"),
        ({"shifts.window_s": 90000}, "may not fit"),
        ({"duration_s": 3600}, "first day"),
        ({"learner.dimension": 6000}, "no room"),
    ],
)
def test_impossible_scenario_is_rejected(change, what):
    with pytest.raises(ScenarioError, match=what):
        check_scenario(with_changes(load_scenario("week"), change))
