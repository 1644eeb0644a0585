"""``gossamer finish`` takes the run through the rest of its schedule by the agreed time."""

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.netsim.world.trainer import trainer_of
from gossamer.node.progress.deadline import UNTIMED_DECAY_S, short_decay_s
from tests.netsim.checked_world import EXCHANGING, merging_every, simulate
from tests.netsim.swarms.node_status import status_of

RUN = merging_every(12, step_s=2)
LATE_S = 24
"""A merge may be under way at the deadline, and the final one follows it."""


def test_deadline_outlasts_restarts_and_the_member_that_asked():
    async def script(world):
        asking, _ = await world.start_all()
        await trio.sleep(20)
        end_s = trio.current_time() + 200
        assert asking.mode.request_finish(cancel=False, in_s=200).ends_in_s == pytest.approx(200)
        await trio.sleep(20)
        await world.leave(0)
        world.power_cut(1)
        await trio.sleep(5)
        node = await world.start(1)
        await trio.sleep_until(end_s - 100)
        assert trainer_of(node).stage[0] == pytest.approx(RUN.train.steps / 2, rel=0.2)
        assert status_of(node).remaining_s == pytest.approx(100, abs=10)
        await node.mode.wait_finished()
        assert -12 < trio.current_time() - end_s < LATE_S
        assert trainer_of(node).stage[1] > 0.98 * RUN.train.steps

    assert simulate(script, machines=2, spec=RUN, step_s=2) == []


def test_run_ends_at_the_earliest_time_that_half_agree_to():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(15)
        assert nodes[0].mode.request_finish(cancel=False, in_s=5).ends_in_s is None
        await trio.sleep(15)
        assert all(trainer_of(node).stage[0] < 20 for node in nodes)
        assert nodes[1].mode.request_finish(cancel=False, in_s=40).ends_in_s == pytest.approx(40)
        for node in nodes:
            await node.mode.wait_finished()
        assert -8 < trio.current_time() - 70 < LATE_S
        assert status_of(nodes[2]).finish.asked_by == sorted(each.peer for each in world.machines[:2])

    assert simulate(script, machines=3, spec=RUN, step_s=2) == []


@pytest.mark.parametrize(
    ("trained_s", "step_s", "merge_s", "expected_s"),
    [
        (3 * 86400, 14, 300, 3600),
        (7200, 1, 30, 720),
        (600, 10, 20, 200),
        (600, 1, 60, 240),
        (30, 10, 60, 30),
    ],
    ids=["days", "hours", "long-steps", "rare-merges", "just-begun"],
)
def test_short_decay_fits_the_run(trained_s, step_s, merge_s, expected_s):
    decay_s = short_decay_s(trained_s / step_s, 1 / step_s, merge_s=merge_s, is_paused=False)
    assert decay_s == pytest.approx(expected_s)


def test_short_decay_without_a_speed_is_skipped_unless_training_is_about_to_go_on():
    assert short_decay_s(500, 0.0, is_paused=False) == UNTIMED_DECAY_S
    assert short_decay_s(0, 0.0, is_paused=False) == 0


def test_plain_finish_completes_the_decay_and_is_not_put_off_by_asking_again():
    async def script(world):
        nodes = await world.start_all()
        await trio.sleep(100)
        decay_s = nodes[0].mode.request_finish(cancel=False, in_s=None).ends_in_s
        assert decay_s == pytest.approx(48, rel=0.2)
        await trio.sleep(20)
        again = nodes[0].mode.request_finish(cancel=False, in_s=None)
        assert again.ends_in_s == pytest.approx(decay_s - 20, abs=1)
        for node in nodes:
            await node.mode.wait_finished()
            assert trainer_of(node).stage[1] > 0.9 * RUN.train.steps
        assert -12 < trio.current_time() - 100 - decay_s < LATE_S

    assert simulate(script, machines=2, spec=RUN, step_s=2) == []


def test_plain_finish_is_refused_while_no_member_trains():
    async def script(world):
        node = await world.start(0)
        await trio.sleep(40)
        world.pause(0)
        await trio.sleep(10)
        with pytest.raises(GossamerError, match="cannot decay"):
            node.mode.request_finish(cancel=False, in_s=None)
        assert node.mode.request_finish(cancel=False, in_s=0).ends_in_s == 0

    assert simulate(script, machines=1, spec=RUN, step_s=2) == []


def test_plain_finish_ends_a_fixed_schedule_at_once():
    async def script(world):
        node = await world.start(0)
        await trio.sleep(40)
        assert node.mode.request_finish(cancel=False, in_s=None).ends_in_s == 0

    assert simulate(script, machines=1, spec=EXCHANGING, step_s=2) == []


def test_run_with_a_fixed_schedule_refuses_a_deadline():
    async def script(world):
        with pytest.raises(GossamerError, match="deadline"):
            (await world.start(0)).mode.request_finish(cancel=False, in_s=60)

    assert simulate(script, machines=1, spec=EXCHANGING) == []


def test_early_end_does_not_distort_the_reported_pace():
    async def script(world):
        node = await world.start(0)
        await trio.sleep(60)
        node.mode.request_finish(cancel=False)
        await node.mode.wait_finished()
        await trio.sleep(5)
        assert 0 < status_of(node).pace.interval_steps <= 30

    assert simulate(script, machines=1, spec=RUN, step_s=2) == []
