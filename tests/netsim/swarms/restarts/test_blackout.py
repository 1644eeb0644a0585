"""A merge that was accepted but not yet committed survives a power cut on every machine."""

import pytest
import trio

from gossamer.netsim.world.queries import head_of, height_of
from gossamer.netsim.world.world import World
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import FINE_POLL_S, until


@pytest.mark.sweep(every=3)
@pytest.mark.parametrize("seed", range(3))
def test_swarm_recovers_from_power_cut_between_accept_and_commit(seed: int) -> None:
    """The seed determines how much of an unsynced blob survives the power cut."""

    async def script(world: World) -> None:
        world.fault_free_since_s = None
        nodes = await world.start_all()
        for node in nodes:
            node.mode.merger._turns._conclude = lambda *_: trio.sleep_forever()  # type: ignore[method-assign]
        members = [node.mode.merger.member for node in nodes]
        await until(lambda: all(member._state.accepted for member in members), 80, poll_s=FINE_POLL_S)
        assert all(height_of(node) == 0 for node in nodes)
        for machine in world.machines:
            world.power_cut(machine.number)
            world.switch_on(machine.number)
        await trio.sleep(25)
        heads = {head_of(machine.node) for machine in world.machines if machine.node is not None}
        assert len(heads) == 1
        assert min(height_of(machine.node) for machine in world.machines if machine.node) >= 1

    assert simulate(script, seed=seed, spec=merging_every(10)) == []
