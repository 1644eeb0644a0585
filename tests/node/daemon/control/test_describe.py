"""Peer entries and problems in a node's status."""

import msgspec
import trio

from gossamer.netsim.world.determinism import SimClock
from gossamer.node.node import STALL_S
from gossamer.training.spec.sections import OneByteSpec
from tests.netsim.one_byte.swarms import SPEC as ONE_BYTE
from tests.netsim.one_byte.swarms import world as one_byte_world
from tests.netsim.small_world import open_small_world
from tests.netsim.swarms.node_status import status_of
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import SPEC, finished


async def test_member_restarted_after_finishing_reports_no_loss(autojump_clock: SimClock) -> None:
    async with open_small_world(SPEC, machines=2, seed=1) as world:
        nodes = await world.start_all()
        await until(lambda: finished(nodes), seconds=60)
        (shown,) = status_of(nodes[0]).peers
        assert shown.loss == nodes[1].loss != 0.0
        await world.leave(1)
        again = await world.start(1)
        await until(lambda: again.phase == "finished", seconds=60)
        await trio.sleep(10)
        (shown,) = status_of(nodes[0]).peers
        assert (shown.state, shown.step, shown.loss) == ("alive", SPEC.train.steps, None)


async def test_a_finished_member_does_not_miss_those_that_have_stopped(autojump_clock: SimClock) -> None:
    async with open_small_world(SPEC, machines=2, seed=1) as world:
        nodes = await world.start_all()
        await until(lambda: finished(nodes), seconds=60)
        await world.leave(1)
        await world.leave(0)
        again = await world.start(1)
        await until(lambda: again.phase == "finished" and again.contact.connections.problem, seconds=120)
        assert again.problems() == []


async def test_hung_device_is_reported(autojump_clock: SimClock) -> None:
    async with open_small_world(SPEC, machines=1, seed=1) as world:
        node = await world.start(0)
        await until(lambda: node.step > 10, seconds=60)
        assert node.problems() == []
        compute = node.runtime.compute.run

        async def hang(work: object, **how: object) -> object:
            return await (trio.sleep_forever() if how["worker"] == "train" else compute(work, **how))

        world.machines[0].compute.run = hang
        await trio.sleep(STALL_S / 2)
        assert node.problems() == []
        await trio.sleep(STALL_S)
        (problem,) = node.problems()
        assert "device may be hung" in problem


async def test_node_at_its_probe_allowance_reports_waiting(autojump_clock: SimClock) -> None:
    bounded = OneByteSpec(log_allowance=4096, log_share_percent=1, batch_records=512, probes=64)
    spec = msgspec.structs.replace(ONE_BYTE, one_byte=bounded)
    async with one_byte_world(1, 1, spec) as world:
        node = await world.start(0)
        await until(lambda: node.phase == "waiting", seconds=600)
        assert node.problems() == []
        await trio.sleep(60)
        (problem,) = node.problems()
        assert "log_share_percent" in problem
