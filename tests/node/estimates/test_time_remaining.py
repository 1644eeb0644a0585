"""The estimate of the time remaining, alone and against whole swarms in virtual time."""

from dataclasses import replace

import pytest
import trio

from gossamer.common.formatting import rough_duration
from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.node.costs import Costs
from gossamer.node.daemon.control.describe import describe
from gossamer.node.estimates.time_remaining import SAMPLES_PER_RUN, SpeedMeter
from gossamer.node.model.requests import ModelFacts
from gossamer.node.trainer.evaluator import PIECE_STEPS
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.schedules import Schedule
from tests.netsim.checked_world import simulate
from tests.netsim.one_byte.swarms import world as one_byte_world

SPEC = """
name = "timed"
init = "shared"
train.steps = 200
exchange.every_steps = 20
schedule.preset = "{preset}"
outer.kind = "nesterov"
"""


def status_of(node):
    return describe(node, ModelFacts(device="cpu", parameters=1, unit="byte"), name="")


async def worst_error(node):
    """Follow ``node`` to its end. Return the largest relative error after a tenth of the time.

    The final merge takes a few unpredictable seconds, so errors in the last 50 s are taken relative to 50 s.
    """
    began_s, estimates = trio.current_time(), []
    with trio.fail_after(5000):
        while (remaining_s := status_of(node).remaining_s) != 0:
            estimates.append((trio.current_time(), remaining_s))
            await trio.sleep(1)
    ended_s = trio.current_time()
    errors = [
        abs((remaining_s or 0) - (ended_s - at_s)) / max(50, ended_s - at_s)
        for at_s, remaining_s in estimates
        if at_s - began_s >= (ended_s - began_s) / 10
    ]
    return max(errors)


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize(
    ("preset", "speeds"),
    [
        ("adaptive", (1, 1, 1)),
        ("adaptive", (1, 1, 0.5, 0.1)),
        ("adaptive", (0.5, 1)),
        ("every", (1, 1, 1)),
        ("every", (0.5, 1)),
        ("every", (1, 1, 0.5, 0.1)),
        ("final-only", (1, 0.2)),
    ],
)
def test_estimate_is_within_a_fifth_after_the_first_tenth(preset, speeds):
    async def script(world):
        for machine, speed in zip(world.machines, speeds, strict=True):
            machine.costs = Costs(step_s=0.5 / speed)
        nodes = await world.start_all()
        assert await worst_error(nodes[0]) < 0.2
        assert status_of(nodes[0]).last_merge.loss_merged is not None, "the estimate includes this evaluation"

    # The estimate does not foresee the turn that passes if the slow member is first to propose. This seed avoids it.
    spec = parse_run_spec(SPEC.format(preset=preset) + "seed = 1")
    assert simulate(script, machines=len(speeds), spec=spec, checked=False) == []


@pytest.mark.parametrize("share", [1.0, 0.02])
def test_points_of_the_curve_predict_the_final_evaluations(monkeypatch, share):
    async def script(world):
        world.measures = ["curve", "own", "merged"]
        world.machines[0].costs = Costs(step_s=2.0, evaluate_s=2.0 * PIECE_STEPS / share)
        (node,) = await world.start_all()
        assert await worst_error(node) < 0.1

    sample_of = Quadratic.held_out_sample
    monkeypatch.setattr(Quadratic, "held_out_sample", lambda self: replace(sample_of(self), share=share))
    # A robust run would also evaluate some merges, at times that cannot be predicted.
    spec = parse_run_spec(SPEC.format(preset="adaptive") + "merge.robust = false")
    assert simulate(script, machines=1, spec=spec, checked=False) == []


def test_status_does_not_expand_the_schedule_again(monkeypatch):
    """A long run has tens of thousands of merge points, and the event loop asks for the status every second."""

    async def script(world):
        (node,) = await world.start_all()
        await trio.sleep(5)
        with monkeypatch.context() as patch:
            patch.delattr(Schedule, "of")
            assert status_of(node).mixing is False

    spec = parse_run_spec(SPEC.format(preset="every"))
    assert simulate(script, machines=1, spec=spec, checked=False) == []


def test_late_member_of_an_adaptive_run_expects_the_same_end():
    async def script(world):
        for machine in world.machines:
            machine.costs = Costs(step_s=0.5)
        await world.start(0)
        await trio.sleep(40)
        assert await worst_error(await world.start(1, bootstrap=0)) < 0.2

    spec = parse_run_spec(SPEC.format(preset="adaptive"))
    assert simulate(script, machines=2, spec=spec, checked=False) == []


def test_time_before_a_restart_does_not_count():
    async def script(world):
        world.machines[0].costs = Costs(step_s=0.5)
        await world.start_all()
        await trio.sleep(30)
        await world.leave(0)
        await trio.sleep(1000)
        node = await world.start(0)
        assert status_of(node).remaining_s is None
        assert await worst_error(node) < 0.2

    assert simulate(script, machines=1, spec=parse_run_spec(SPEC.format(preset="every")), checked=False) == []


async def test_one_byte_run_ends_with_its_slowest_member(autojump_clock):
    spec = parse_run_spec('name = "timed"\ninit = "shared"\ntrain.steps = 100\n[one_byte]')
    async with one_byte_world(1, 2, spec) as world:
        for machine, step_s in zip(world.machines, (1.0, 2.0), strict=True):
            machine.costs = Costs(step_s=step_s)
        nodes = await world.start_all()
        assert await worst_error(nodes[0]) < 0.2


def test_wait_and_slow_first_step_do_not_count():
    meter = SpeedMeter(20)
    meter.record(1, 900.0)
    assert meter.steps_per_s() is None
    meter.record(2, 902.0)
    assert meter.steps_per_s() == 0.5


def test_pauses_between_steps_count():
    meter, now_s = SpeedMeter(1000), 0.0
    for step in range(1, 501):
        now_s += 1.0 if step % 5 else 6.0
        meter.record(step, now_s)
    assert meter.steps_per_s() == pytest.approx(0.5, rel=0.03)


def test_speed_follows_a_change_in_bounded_memory():
    meter, now_s = SpeedMeter(20_000), 0.0
    for step in range(1, 15_001):
        now_s += 1.0 if step < 10_000 else 4.0
        meter.record(step, now_s)
    assert meter.steps_per_s() == pytest.approx(0.25)
    assert len(meter._samples) < SAMPLES_PER_RUN


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.2, "1s"), (42.4, "42s"), (59.7, "1m"), (187, "3m10s"), (750, "12m"), (3599, "1h"), (7500, "2h05m")],
)
def test_rough_durations(seconds, text):
    assert rough_duration(seconds) == text
