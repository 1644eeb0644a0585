"""Members that joined late keep merging at the usual pace after the most advanced member has gone."""

import random
from itertools import pairwise

import pytest
import trio

from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import merge_count_of
from gossamer.netsim.world.world import World
from gossamer.training.spec.run_spec import run_id
from tests.conftest import deterministic_run
from tests.netsim.plain_specs import plain_spec
from tests.netsim.waiting import until

INTERVAL_S, POINTS, HEAD_START = 10.0, 20, 8
SPEC = plain_spec("""
name = "lagging"
init = "shared"
train = { steps = 8000 }
exchange = { every_steps = 400 }
schedule = { preset = "every" }
merge = { period_s = 30 }
outer = { kind = "nesterov" }
""")


def learner(machine):
    return Quadratic(SPEC, QuadraticProblem(), run=run_id(SPEC), peer=machine.peer, part=None)


async def merge_times(how, latecomers):
    """Return the times of a latecomer's merges, from its last merge with the founder to the end of the run."""
    link = LinkModel(latency_s=0.02)
    async with open_sim_network(random.Random(1), link=link) as network, trio.open_nursery() as nursery:
        world = World(network, nursery, spec=SPEC, seed=1, learners=learner)
        founder = await world.start(world.add_machine().number)
        await until(lambda: merge_count_of(founder) >= HEAD_START, seconds=600)
        nodes = [await world.start(world.add_machine().number, bootstrap=0) for _ in range(latecomers)]
        merges = nodes[0].mode.merges
        await until(lambda: merges.last and len(merges.last.contributors) == 1 + latecomers, seconds=120)
        times = {merges.last_s}
        if how == "leave":
            await world.leave(0)
        else:
            world.kill(0)
        with trio.fail_after(1000):
            while nodes[0].mode.schedule.points_passed < POINTS:
                await trio.sleep(0.5)
                times.add(merges.last_s)
        nursery.cancel_scope.cancel()
    return sorted(times)


@pytest.mark.sweep(every=2)
@pytest.mark.parametrize(("how", "latecomers"), [("leave", 1), ("leave", 2), ("kill", 2)])
def test_merges_go_on_while_latecomers_catch_up_with_the_schedule(how, latecomers):
    with deterministic_run(1), fast_sleep():
        times = trio.run(merge_times, how, latecomers, clock=SimClock())
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) < 3 * INTERVAL_S
    assert len(gaps) <= POINTS, "expected at most one merge per training interval"
