"""Restarts in one-byte mode. Whatever is left on the disk, no step is taken twice."""

import errno

import pytest
import trio

from gossamer.gossip.probes.archive import BASE
from gossamer.node.costs import Costs
from gossamer.node.node import Node
from gossamer.node.one_byte.mode import OneByteMode
from gossamer.node.state.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.state.checkpoints import checkpoint_step_of
from gossamer.training.spec.run_spec import parse_run_spec, spec_as_toml
from tests.netsim.one_byte.swarms import SNAPPING, all_finish, nodes, world
from tests.netsim.waiting import idle

STEPS = 400


def records_of(node: Node[OneByteMode]) -> int:
    """Return the number of the node's own applied probes, which is one per step."""
    return node.mode.applied.probes_of(node.contact.local)


@pytest.mark.parametrize("lost", ["nothing", CHECKPOINTS, "records"])
async def test_killed_node_takes_no_step_twice(autojump_clock: object, lost: str) -> None:
    async with world(4, 2) as sim:
        await sim.start_all()
        await trio.sleep(15)
        sim.kill(1)
        disk = sim.machines[1].disk
        for path in disk.files_in(lost) if lost != "nothing" else ():
            await disk.delete(path)
        again = await sim.start(1)
        assert isinstance(again.mode, OneByteMode)
        assert len(await all_finish(sim, within_s=120)) == 1
        assert records_of(again) == again.step == STEPS


async def test_corrupt_base_file_is_recovered_without_peers(autojump_clock: object) -> None:
    async with world(9, 3, SNAPPING) as sim:
        await sim.start_all()
        await all_finish(sim, within_s=120)
        (state,) = {node.mode.learner.digest() for node in nodes(sim)}
        await trio.sleep(30)
        for number in range(3):
            await sim.leave(number)
        sim.machines[1].disk.flip_bit(BASE, 50)
        again = await sim.start(1)
        assert isinstance(again.mode, OneByteMode)
        await trio.sleep(1)
        assert again.mode.learner.digest() == state


async def test_failed_checkpoint_is_retried_once_there_is_space(autojump_clock: object) -> None:
    async with world(4, 2) as sim:
        await sim.start_all()
        disk = sim.machines[1].disk

        def fail_checkpoints(_number: int, verb: str, path: str) -> None:
            if verb == "write" and path.startswith(CHECKPOINTS):
                raise OSError(errno.ENOSPC, "No space left on device", path)

        disk.on_operation = fail_checkpoints
        await all_finish(sim, within_s=120)
        await idle(60)
        assert "No space left" in nodes(sim)[1].mode.keeper.problem
        disk.on_operation = None
        await idle(60)
        assert not nodes(sim)[1].mode.keeper.problem
        assert [checkpoint_step_of(path.rpartition("/")[2]) for path in disk.files_in(CHECKPOINTS)] == [STEPS]


async def test_node_catches_up_before_training_after_a_long_absence(autojump_clock: object) -> None:
    """The other members have pruned the batches that it lacks, so it needs their snapshot."""
    spec = parse_run_spec(spec_as_toml(SNAPPING).replace(f"steps = {STEPS}", "steps = 2000"))
    async with world(15, 3, spec) as sim:
        for machine in sim.machines:
            machine.costs = Costs(step_s=0.1)
        await sim.start_all()
        await trio.sleep(20)
        await sim.leave(2)
        await trio.sleep(80)
        again = await sim.start(2)
        assert isinstance(again.mode, OneByteMode)
        await trio.sleep(0.5)
        before = again.step
        while again.step <= before + 1:
            await trio.sleep(0.1)
        assert again.mode.applied.probes > 0.9 * nodes(sim)[0].mode.applied.probes
