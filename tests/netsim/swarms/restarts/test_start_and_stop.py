"""Training can be held back at the start, and a clean stop checkpoints the last step."""

import trio

from tests.netsim.checked_world import simulate


class HoldAtStart:
    def started(self, machine):
        machine.node.hold_training()

    def stopped(self, machine, how):
        pass


def test_a_held_node_is_a_member_and_trains_once_released():
    async def script(world):
        world.observers.append(HoldAtStart())
        first, second = await world.start_all()
        await trio.sleep(20)
        assert (first.phase, first.step, first.problems()) == ("waiting", 0, [])
        assert first.contact.members.alive(trio.current_time()) == [second.contact.local]
        first.release_training()
        await trio.sleep(5)
        assert first.phase == "training"
        assert first.step > 0
        await world.leave(1)
        assert second.step == 0

    assert simulate(script, machines=2) == []


def test_a_clean_stop_loses_no_step():
    async def script(world):
        leaver = (await world.start_all())[1]
        await trio.sleep(20)
        world.machines[1].disk.operation_s = 0.5  # Several steps would fit into the last checkpoint.
        await world.leave(1)
        assert leaver.checkpoints.step == leaver.step > 0

    assert simulate(script, machines=2) == []
