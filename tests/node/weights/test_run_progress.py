"""What a member's status says about the whole run: how far it is, and whether its links can carry the merges."""

import contextlib
import random

import pytest
import trio

from gossamer.cli.views.status import progress_text as line_of
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.dashboard.scene import MonitoredNode, scene_of
from gossamer.node.daemon.monitoring.progress_log import progress_percent, progress_text
from gossamer.node.model.requests import ModelFacts
from gossamer.training.spec.run_spec import parse_run_spec, run_id

SPEC = parse_run_spec("""
name = "tuned"
model = { kind = "huggingface", lora = {} }
train = { steps = 100 }
exchange = { every_steps = 12 }
""")
STEP_S = 3.0


@contextlib.asynccontextmanager
async def swarm(values, bits_per_s):
    def learner(machine):
        return Quadratic(
            SPEC, QuadraticProblem(dimension=values), run=run_id(SPEC), peer=machine.peer, part=None
        )

    async with open_sim_network(random.Random(1)) as network, trio.open_nursery() as nursery:
        world = World(network, nursery, spec=SPEC, seed=2, learners=learner)
        world.measures = ()
        for _ in range(3):
            peer = world.add_machine(costs=Costs(step_s=STEP_S)).peer
            network.set_bandwidth(peer, up_bytes_per_s=bits_per_s / 8, down_bytes_per_s=bits_per_s / 8)
        await world.start_all()
        yield world
        nursery.cancel_scope.cancel()


def status_of(machine):
    return describe(machine.node, ModelFacts(device="cpu", parameters=1, unit="token"), "")


async def test_a_member_that_returns_shows_the_progress_of_the_run(autojump_clock):
    async with swarm(64, 1e7) as world:
        await trio.sleep(10 * STEP_S)
        await world.leave(2)
        await trio.sleep_until(70 * STEP_S)
        await world.start(2)
        await trio.sleep(10 * STEP_S)
        status = status_of(world.machines[2])
        assert status.step < 25
        assert status.run_step == pytest.approx(world.machines[0].node.step, abs=3)
    scene = scene_of([MonitoredNode("me", status.phase, status)])
    assert progress_percent(status) == scene.step == status.run_step
    assert scene.progress == f"{status.run_step}% of the run, {status.step} steps taken here"
    assert f"step {status.run_step} of 100" in progress_text(status)
    assert f"step {status.run_step}/100" in line_of(status)


async def warns_within(world, steps, text=""):
    for _ in range(steps // 5):
        await trio.sleep(5 * STEP_S)
        problems = [status_of(machine).problem for machine in world.machines]
        if any("--one-byte" in problem and text in problem for problem in problems):
            return True
    return False


@pytest.mark.system
@pytest.mark.parametrize(("bits_per_s", "failure"), [(20e3, "to complete"), (40e3, "to be frequent enough")])
async def test_links_that_are_too_slow_for_merges_name_one_byte_mode(autojump_clock, bits_per_s, failure):
    async with swarm(400_000, bits_per_s) as world:
        assert await warns_within(world, 100, failure)


@pytest.mark.system
async def test_fast_links_are_not_blamed_for_a_partition(autojump_clock):
    async with swarm(100_000, 1e6) as world:
        assert not await warns_within(world, 15)
        world.network.cut([world.machines[0].peer], [each.peer for each in world.machines[1:]])
        assert not await warns_within(world, 50)
        world.network.heal()
        assert not await warns_within(world, 15)
