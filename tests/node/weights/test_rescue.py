"""A node that stops on a full disk says so while its steps can still be saved."""

import pytest
import trio

from gossamer.common.errors import DiskFull
from gossamer.netsim.world.queries import height_of
from gossamer.node.weights import rescue
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import until


def run(script):
    assert simulate(script, machines=2, spec=merging_every(12, step_s=3), step_s=3, checked=False) == []


async def fill_disk(world):
    """Return the node that has trained on a full disk, and the function that frees it."""
    _, node = await world.start_all()
    await until(lambda: height_of(node), 60)
    disk = world.machines[1].disk
    capacity, disk.capacity_bytes = disk.capacity_bytes, 0
    await trio.sleep(30)
    return node, lambda: setattr(disk, "capacity_bytes", capacity)


@pytest.mark.parametrize("is_paused", [False, True], ids=["training", "paused"])
def test_the_steps_are_saved_once_there_is_space(is_paused):
    async def script(world):
        node, free_space = await fill_disk(world)
        if is_paused:
            world.pause(1)
            await trio.sleep(20)
        world.stop(1)
        with pytest.raises(DiskFull, match="cannot save its last") as refused:
            await node.wait_saved()
        assert "export --which live" in refused.value.fix
        assert refused.value.what in node.current_problem()
        assert (await node.mode.weights("live")).tensors
        assert node.checkpoints.step < node.step - 5
        free_space()
        with trio.fail_after(30):
            await world.machines[1].ended.wait()
        await node.wait_saved()
        assert (node.checkpoints.step, node.mode.unshared_work()) == (node.step, "last steps")

    run(script)


def test_a_node_that_gives_up_does_not_call_its_steps_saved(log_entries, monkeypatch):
    monkeypatch.setattr(rescue, "RESCUE_S", 90.0)

    async def script(world):
        node, _ = await fill_disk(world)
        with trio.fail_after(rescue.RESCUE_S + 60):
            await world.leave(1)
        with pytest.raises(DiskFull, match="without saving its last"):
            await node.wait_saved()
        assert node.mode.unshared_work() == ""

    run(script)
    assert sum(entry.get("text", "").startswith("checkpoint failed") for entry in log_entries) == 1


def test_a_full_disk_does_not_delay_a_node_whose_steps_are_saved():
    async def script(world):
        _, node = await world.start_all()
        await until(lambda: height_of(node), 60)
        world.pause(1)
        await until(lambda: node.pause.has_freed_device, 30)
        world.machines[1].disk.capacity_bytes = 0
        with trio.fail_after(60):
            await world.leave(1)
        await node.wait_saved()

    run(script)
