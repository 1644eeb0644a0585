"""A public run that loses its founder, and whose volunteers are all off at times. No user intervenes."""

import contextlib
from collections.abc import Sequence

import trio

from benchmarks.merge.real_size.swarm import SAMPLE_S, Swarm, node_of, until
from gossamer.netsim.world.queries import have_one_model, head_of
from gossamer.netsim.world.world import SimMachine

RESUMING_S_MAX = 15 * 60.0
NAP_S, MEASURED_S = 3600.0, 400.0
APART_S = 120.0
"""Volunteers leave and return this far apart, so that they hold different merges."""
NIGHT_S = 1800.0
NIGHTS = (
    (("stop", "stop", "stop"), (2, 1, 0)),
    (("sleep", "kill", "sleep"), (0, 2, 1)),
    (("kill", "sleep", "stop"), (1, 2, 0)),
)
"""How the first, the middle ones and the last volunteer go off, and the order in which those three return."""


async def orphaned(swarm: Swarm) -> None:
    """The founder sleeps for an hour, and later leaves for good. The volunteers must finish. Use it with public."""
    founder, *volunteers = swarm.machines
    await swarm.found(1)
    await swarm.admit(volunteers)
    await trio.sleep(APART_S)
    swarm.world.fault_free_since_s = None
    await _nap(swarm, founder, volunteers)
    await swarm.world.leave(founder.number)
    founder.retired = True
    for number, (ways, order) in enumerate(NIGHTS, start=1):
        volunteers = [*volunteers[1:], volunteers[0]]
        await _night(swarm, number, volunteers, ways, order)
        if swarm.faults:
            return
    await _expect_finish(swarm, volunteers)


async def _nap(swarm: Swarm, founder: SimMachine, volunteers: Sequence[SimMachine]) -> None:
    """The founder must rejoin without a fork, and the volunteers must train meanwhile."""
    swarm.founder = volunteers[0]
    with swarm.world.asleep(founder.number):
        with swarm.bypassing_links():
            await trio.sleep(NAP_S - MEASURED_S)
        seen = swarm.observe()
        await trio.sleep(MEASURED_S)
    rotation_s = (
        seen.elapsed_s * swarm.case.spec.model_shards / max(1, sum(each.shards for each in seen.merges))
    )
    swarm.usual_rotation_s = rotation_s
    seen, steps = swarm.observe(), [node_of(each).step for each in volunteers]
    is_back = await until(lambda: seen.have_merged(*swarm.machines), NAP_S)
    swarm.figures["min until the founder is in a merge"] = seen.elapsed_s / 60
    await trio.sleep(rotation_s)
    swarm.figures["s that its return cost a volunteer"] = lost_s = max(
        seen.elapsed_s - (node_of(each).step - step) * each.costs.step_s
        for each, step in zip(volunteers, steps, strict=True)
    )
    has_forked = any(each.record.combines for each in node_of(founder).mode.merger.chain.records())
    swarm.require(is_back and not has_forked, "the founder did not rejoin the volunteers' branch")
    swarm.require(lost_s <= rotation_s, "the founder's return cost the volunteers more than a rotation")


async def _night(
    swarm: Swarm, number: int, volunteers: Sequence[SimMachine], ways: Sequence[str], order: Sequence[int]
) -> None:
    """Switch all volunteers off and on. The second group to return must train, and then build on the last merge."""
    groups = volunteers[:1], volunteers[1:-1], volunteers[-1:]
    swarm.founder = last = volunteers[-1]
    sleeps = {machine: contextlib.ExitStack() for machine in volunteers}
    for group, way in zip(groups, ways, strict=True):
        await trio.sleep(APART_S)
        chain = node_of(last).mode.merger.chain
        for machine in group:
            await _switch_off(swarm, machine, way, sleeps[machine])
    latest = chain.head
    await trio.sleep(NIGHT_S)
    first, second, third = (groups[index] for index in order)
    await _switch_on(swarm, first)
    await trio.sleep(APART_S)
    await _switch_on(swarm, second)
    pair, seen = [*first, *second], swarm.observe()
    has_resumed = await until(_Training(pair).has_resumed, 4 * RESUMING_S_MAX)
    swarm.figures[f"min until two train after night {number}"] = seen.elapsed_s / 60
    swarm.require(
        has_resumed and seen.elapsed_s <= RESUMING_S_MAX, f"two volunteers idled after night {number}"
    )
    if not has_resumed:
        return
    await _switch_on(swarm, third)
    await swarm.reach("a merge of all volunteers", lambda: seen.have_merged(*volunteers))
    is_kept = all(node_of(each).mode.merger.chain.holds(latest) for each in volunteers)
    swarm.require(is_kept, f"the volunteers did not build on the last merge before night {number}")


class _Training:
    def __init__(self, machines: Sequence[SimMachine]) -> None:
        self._nodes = list(map(node_of, machines))
        self._began_s = trio.current_time()

    def has_resumed(self) -> bool:
        """Return whether all have taken a step since this object was made, and have the weights of one merge."""
        return all(
            node.phase == "training"
            and node.steps_per_s
            and node.stepped_s > self._began_s
            and head_of(node) == head_of(self._nodes[0])
            and not node.mode.merger.is_behind
            for node in self._nodes
        )


async def _switch_off(swarm: Swarm, machine: SimMachine, way: str, sleep: contextlib.ExitStack) -> None:
    if way == "stop":
        await swarm.world.leave(machine.number)
    elif way == "kill":
        swarm.world.kill(machine.number)
    else:
        sleep.enter_context(swarm.world.asleep(machine.number))


async def _switch_on(swarm: Swarm, machines: Sequence[SimMachine]) -> None:
    for machine in machines:
        if machine.sleep is not None:
            machine.sleep.close()
        else:
            await swarm.world.start(machine.number)
    await trio.sleep(SAMPLE_S)


async def _expect_finish(swarm: Swarm, volunteers: Sequence[SimMachine]) -> None:
    nodes = list(map(node_of, volunteers))
    planned_s = swarm.case.spec.train.steps * swarm.case.step_s
    has_ended = await until(lambda: all(node.phase == "finished" for node in nodes), planned_s)
    swarm.figures["h until finished"] = trio.current_time() / 3600
    swarm.figures["tokens lost"] = sum(node.mode.merge_host.progress.discarded.total() for node in nodes)
    swarm.require(has_ended and have_one_model(nodes), "the volunteers did not finish with one model")
