"""A member without a seat says so, takes no steps, and takes the next free seat."""

import dataclasses

import pytest
import trio

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.node.weights.seats import TRIAL_S
from gossamer.training.spec.defaults import for_strangers
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.waiting import until
from tests.sim.departures import contributors

FRIENDS = merging_every(12, step_s=3)
KINDS = pytest.mark.parametrize("spec", [FRIENDS, for_strangers(FRIENDS)], ids=["friends", "strangers"])


def run(script, spec=FRIENDS, *, machines, seats):
    limits = dataclasses.replace(DEFAULT_LIMITS, merging_members_max=seats)
    assert simulate(script, machines=machines, spec=spec, step_s=3, limits=limits) == []


async def waiting_among(nodes):
    """Return the nodes that take no step for a while, and check that exactly those say why."""
    steps = [node.step for node in nodes]
    await trio.sleep(15)
    idle = [node for node, step in zip(nodes, steps, strict=True) if node.step == step]
    assert idle == [node for node in nodes if "has no seat" in node.current_problem()]
    assert all(node.phase == "waiting" for node in idle)
    return idle


async def fill(world, seats):
    world.fault_free_since_s = None
    nodes = [await world.start(number, bootstrap=0 if number else None) for number in range(seats)]
    await trio.sleep(TRIAL_S + 5)
    return nodes


@KINDS
def test_crowd_that_arrives_at_once_fills_exactly_the_free_seats(spec):
    async def script(world):
        first = await fill(world, 2)
        crowd = [await world.start(number, bootstrap=number % 2) for number in (2, 3, 4)]
        await trio.sleep(40)
        assert len(first[0].contact.swarm.alive()) == 5
        waiting = await waiting_among(first + crowd)
        assert len(waiting) == 2
        assert set(waiting) < set(crowd)
        assert len(contributors(world, 0)) == 3
        await world.leave(1)
        await trio.sleep(20)
        assert len(await waiting_among([first[0], *crowd])) == 1

    run(script, spec, machines=5, seats=3)


@KINDS
def test_refused_member_takes_no_steps_until_a_seat_is_free(spec):
    async def script(world):
        first = await fill(world, 2)
        late = await world.start(2, bootstrap=0)
        await trio.sleep(10)
        assert await waiting_among([*first, late]) == [late]
        await world.leave(1)
        await until(lambda: 2 in contributors(world, 0), 400)

    run(script, spec, machines=3, seats=2)


@pytest.mark.parametrize("absence", ["stop", "pause", "sleep"])
def test_member_that_returns_waits_if_its_seat_was_taken(absence):
    async def script(world):
        founder, former = await fill(world, 2)

        async def replace_it():
            await trio.sleep(40)
            newcomer = await world.start(2, bootstrap=0)
            await trio.sleep(TRIAL_S + 10)
            return newcomer

        if absence == "stop":
            await world.leave(1)
            newcomer, former = await replace_it(), await world.start(1)
        elif absence == "pause":
            world.pause(1)
            newcomer = await replace_it()
            former.pause.cancel()
        else:
            with world.asleep(1):
                newcomer = await replace_it()
        await trio.sleep(40)
        assert await waiting_among([founder, former, newcomer]) == [former]
        world.kill(2)
        step = former.step
        await until(lambda: former.step > step, 60)

    run(script, machines=3, seats=2)
