"""A node that is being upgraded stops at a point where no training progress is lost."""

import trio

from gossamer.netsim.world.queries import head_of, height_of, is_merging, last_merge_of, settled_tokens_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from tests.netsim.checked_world import EXCHANGING, merging_every, simulate
from tests.netsim.waiting import FINE_POLL_S, until


async def wait_until_merging(world: World, number: int) -> WeightsNode:
    """Return machine ``number``'s node as soon as a merge that it contributed to is in progress."""
    node = world.machines[number].node
    assert isinstance(node.mode, WeightsMode)
    await until(lambda: is_merging(node), 120, poll_s=FINE_POLL_S)
    return node


async def restart(world: World, number: int) -> WeightsNode:
    """Restart machine ``number`` and return its node once it has restored the last merge."""
    await world.start(number)
    node = world.machines[number].node
    assert isinstance(node.mode, WeightsMode)
    await until(lambda: last_merge_of(node), 60)
    return node


def test_hand_over_during_a_merge_loses_no_progress() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        node = await wait_until_merging(world, 1)
        height = height_of(node)
        with trio.fail_after(30):
            await node.mode.wait_settled()
        assert height_of(node) == height + 1
        await world.leave(1)
        restarted = await restart(world, 1)
        assert head_of(restarted) == head_of(node)
        assert settled_tokens_of(restarted) == settled_tokens_of(node)
        assert last_merge_of(restarted) == last_merge_of(node)

    assert simulate(script, spec=merging_every(10)) == []


def test_ordinary_stop_waits_for_a_short_merge() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        node = await wait_until_merging(world, 1)
        height = height_of(node)
        await world.leave(1)
        assert height_of(node) == height + 1
        restarted = await restart(world, 1)
        assert settled_tokens_of(restarted) == settled_tokens_of(node)
        assert last_merge_of(restarted) == last_merge_of(node)

    assert simulate(script, machines=2, spec=EXCHANGING) == []


def test_node_stopped_during_a_long_merge_keeps_the_steps_after_its_restart() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        node = await wait_until_merging(world, 1)
        merge_height = height_of(node) + 1
        for other in (0, 2, 3):
            world.machines[other].disk.operation_s = 1.0
        await world.leave(1)
        assert height_of(node) < merge_height
        for other in (0, 2, 3):
            world.machines[other].disk.operation_s = 0.0
        await trio.sleep(10)
        restarted = await restart(world, 1)
        with trio.fail_after(60):
            while last_merge_of(restarted) is None or last_merge_of(restarted).height < merge_height:
                await trio.sleep(0.1)
        progress = restarted.mode.merge_host.progress
        assert progress.merged == progress.settled == node.tokens < restarted.tokens

    assert simulate(script, spec=EXCHANGING) == []


def test_hand_over_does_not_wait_when_no_merge_is_in_progress() -> None:
    async def script(world: World) -> None:
        node = (await world.start_all())[0]
        await trio.sleep(5)
        start_s = trio.current_time()
        await node.mode.wait_settled()
        assert trio.current_time() == start_s

    assert simulate(script, machines=2) == []
