"""Who returns in one-byte mode, to whatever is left on its disk: each step is taken once, nothing is learned twice."""

from __future__ import annotations

import errno

import pytest
import trio

from gossamer.gossip.probes.archive import BASE
from gossamer.node.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.checkpoints import step_in
from gossamer.node.costs import Costs
from gossamer.node.one_byte.one_byte_node import OneByteNode
from gossamer.training.spec.run_spec import parse_run_spec, spec_as_toml
from tests.netsim.one_byte.test_swarm import SNAPPING, all_finish, nodes, world

STEPS = 400


def records_of(node: OneByteNode) -> int:
    """How many of its own are in its weights, one for each step."""
    return node.applied.records_of(node.local)


@pytest.mark.parametrize("lost", ["nothing", CHECKPOINTS, "records"])
async def test_who_was_killed_takes_no_step_twice(autojump_clock: object, lost: str) -> None:
    async with world(4, 2) as one:
        await one.start_all()
        await trio.sleep(15)
        one.kill(1)
        disk = one.machines[1].disk
        for path in disk.files_in(lost) if lost != "nothing" else ():
            await disk.delete(path)
        again = await one.start(1)
        assert isinstance(again, OneByteNode)
        assert len(await all_finish(one, within_s=120)) == 1
        assert records_of(again) == again.step == STEPS


async def test_a_rotten_settlement_costs_nothing_where_nobody_else_is_there(autojump_clock: object) -> None:
    async with world(9, 3, SNAPPING) as one:
        await one.start_all()
        await all_finish(one, within_s=120)
        (state,) = {node.learner.digest() for node in nodes(one)}
        await trio.sleep(30)
        for number in range(3):
            await one.leave(number)
        one.machines[1].disk.flip_bit(BASE, 50)
        again = await one.start(1)
        assert isinstance(again, OneByteNode)
        await trio.sleep(1)
        assert again.learner.digest() == state


async def test_a_checkpoint_is_made_up_for_once_there_is_room(autojump_clock: object) -> None:
    async with world(4, 2) as one:
        await one.start_all()
        disk = one.machines[1].disk

        def no_room_for_a_model(_number: int, verb: str, path: str) -> None:
            if verb == "write" and path.startswith(CHECKPOINTS):
                raise OSError(errno.ENOSPC, "No space left on device", path)

        disk.on_operation = no_room_for_a_model
        await all_finish(one, within_s=120)
        await trio.sleep(60)
        assert "No space left" in nodes(one)[1].keeper.problem
        disk.on_operation = None
        await trio.sleep(60)
        assert not nodes(one)[1].keeper.problem
        assert [step_in(path.rpartition("/")[2]) for path in disk.files_in(CHECKPOINTS)] == [STEPS]


async def test_who_was_away_for_long_learns_nothing_on_old_weights(autojump_clock: object) -> None:
    """The others have let go of what it lacks, and a snapshot stands for that."""
    spec = parse_run_spec(spec_as_toml(SNAPPING).replace(f"steps = {STEPS}", "steps = 2000"))
    async with world(15, 3, spec) as one:
        for machine in one.machines:
            machine.costs = Costs(step_s=0.1)
        await one.start_all()
        await trio.sleep(20)
        await one.leave(2)
        await trio.sleep(80)
        again = await one.start(2)
        assert isinstance(again, OneByteNode)
        await trio.sleep(0.5)
        before = again.step
        while again.step <= before + 1:
            await trio.sleep(0.1)
        assert again.applied.records > 0.9 * nodes(one)[0].applied.records
