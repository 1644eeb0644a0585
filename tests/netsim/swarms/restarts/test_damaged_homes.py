"""A node with one damaged or missing file in its home recovers from the remaining files."""

import pytest
import trio

from gossamer.netsim.world.queries import global_weights_of, unmerged_tokens_of
from gossamer.netsim.world.world import World
from gossamer.node.state.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from tests.netsim.checked_world import LONG_STEP_S, merging_every, simulate
from tests.netsim.waiting import until

SPEC = merging_every(60, step_s=LONG_STEP_S)


async def wait_for_merge(world: World, number: int, height: int) -> WeightsNode:
    """Return machine ``number``'s node once it has recorded a merge at ``height`` or later."""
    node = world.machines[number].node
    assert isinstance(node.mode, WeightsMode)
    memory = node.mode.merges._memory
    await until(lambda: memory.state.last_merge and memory.state.last_merge.height >= height, 600)
    return node


@pytest.mark.parametrize("damaged", [CHECKPOINTS, "merges/records"])
def test_unmerged_progress_survives_one_damaged_file(damaged: str) -> None:
    async def script(world: World) -> None:
        await world.start_all()
        node = await wait_for_merge(world, 2, 1)
        await trio.sleep(45)
        before = unmerged_tokens_of(node)
        await node.mode.checkpointer.take()
        world.kill(2)  # A clean stop would merge the progress.
        await world.machines[2].ended.wait()
        disk = world.machines[2].disk
        disk.flip_bit(max(disk.files_in(damaged)), 100)
        restarted = await world.start(2)
        assert isinstance(restarted.mode, WeightsMode)
        with trio.fail_after(60):
            while global_weights_of(restarted) is None:
                await trio.sleep(0.05)
        assert unmerged_tokens_of(restarted) > 0.7 * before
        assert restarted.mode.checkpointer.resumed is not None
        assert not restarted.mode.checkpointer.resumed.state, "a copy of the model would stay in memory"

    simulate(script, machines=3, spec=SPEC, step_s=LONG_STEP_S, checked=False)


def test_two_members_keep_merging_after_a_promise_file_is_damaged() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        await wait_for_merge(world, 1, 1)
        await world.leave(1)
        world.machines[1].disk.flip_bit("merges/promise", 100)
        await world.start(1)
        await wait_for_merge(world, 1, 2)

    simulate(script, machines=2, spec=SPEC, step_s=LONG_STEP_S, checked=False)
