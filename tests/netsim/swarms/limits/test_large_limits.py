"""The limits on rollbacks and stops suit a model of 1.7 billion values."""

import trio

from gossamer.common.size_policy import Scale
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.queries import height_of, is_merging
from gossamer.node.node import STOP_TIMEOUT_S
from tests.netsim.checked_world import simulate
from tests.netsim.waiting import until

PROBLEM = QuadraticProblem(dimension=1 << 16)
SCALE = Scale(1_700_000_000, PROBLEM.dimension)


def run(script, machines=1):
    assert simulate(script, machines=machines, problem=PROBLEM, scale=SCALE, step_s=10) == []


def test_one_merge_is_kept_for_a_rollback():
    async def script(world):
        node = await world.start(0)
        for _ in range(8):
            await trio.sleep(10)
            await node.mode.merge_now(60)
        await trio.sleep(10)
        assert [owner.split("/")[1] for owner in node.store.owners() if owner.startswith("kept/")] == ["8"]

    run(script)


def test_a_stop_waits_for_the_checkpoint():
    async def script(world):
        node = await world.start(0)
        await until(lambda: node.step >= 2, 60)
        world.machines[0].disk.bytes_per_s = 100e6
        node.is_handing_over = True
        began_s = trio.current_time()
        await world.leave(0)
        assert trio.current_time() - began_s > STOP_TIMEOUT_S + 2 * 10
        assert node.checkpoints.step == node.step

    run(script)


def test_a_closing_merge_that_cannot_end_in_time_is_skipped():
    async def script(world):
        staying, leaving = await world.start_all()
        await until(lambda: leaving.step >= 2, 60)
        await staying.mode.merge_now(600)
        await trio.sleep(30)
        leaving.blob_server.uplink_bytes_per_s = lambda: 625e3
        with trio.fail_after(30):
            await world.leave(1)
        assert height_of(staying) == 1
        assert not is_merging(staying)
        assert leaving.checkpoints.step == leaving.step

    run(script, machines=2)
