"""A run for strangers whose founder is the only voter."""

from gossamer.training.spec.defaults import for_strangers
from tests.netsim.swarms.poor_links import tuning
from tests.netsim.swarms.robust_runs import merges

PUBLIC = for_strangers(tuning())


async def join_a_founder(world):
    founder = await world.start(0)
    await merges([founder], 1, timeout_s=300)
    return founder, [await world.start(machine.number, bootstrap=0) for machine in world.machines[1:]]
