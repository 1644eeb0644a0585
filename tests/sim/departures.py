"""Scripts in which members stop and return, shared by the departure tests and the planted-bug tests."""

import trio

from gossamer.netsim.world.queries import head_of, head_record_of, height_of
from tests.netsim.plain_specs import plain_spec
from tests.netsim.waiting import FINE_POLL_S, until

SPEC = plain_spec("""
name = "friends"
init = "shared"
[train]
steps = 6000
[schedule]
preset = "every"
[exchange]
every_steps = 50
[merge]
period_s = 30
[outer]
kind = "nesterov"
""")
"""A merge every five seconds for ten minutes, with the timeouts of a new run."""


def height(world, number):
    return height_of(world.machines[number].node)


def contributors(world, number):
    record = head_record_of(world.machines[number].node)
    return {
        machine.number for machine in world.machines for c in record.contributors if c.peer == machine.peer
    }


async def wait_for_two_merges(world, number, timeout_s):
    """Wait for two more merges: the first one may have been decided already."""
    before = height(world, number)
    return await until(lambda: height(world, number) >= before + 2, timeout_s, poll_s=FINE_POLL_S)


async def wait_for_full_merge(world, timeout_s):
    up = {machine.number for machine in world.up()}

    def together():
        heads = {head_of(world.machines[number].node) for number in up}
        return len(heads) == 1 and height(world, min(up)) > before and contributors(world, min(up)) == up

    before = max(height(world, number) for number in up)
    return await until(together, timeout_s, poll_s=FINE_POLL_S)


async def start_and_merge(world):
    await world.start_all()
    await wait_for_full_merge(world, 30)
    await wait_for_full_merge(world, 30)


async def leave_together(world, *numbers):
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(world.leave, number)


def cut_off(world, number):
    peer = world.machines[number].peer
    return world.network.split(lambda other: int(other == peer))


async def majority_returns_behind_a_partition(world):
    """Two of three stop and return at once, cut off from the third, which still holds their departures."""
    await start_and_merge(world)
    await leave_together(world, 1, 2)
    cut_off(world, 0)
    await world.start(1, bootstrap=2)
    await world.start(2, bootstrap=1)
    await trio.sleep(55)
    world.network.heal()
    await trio.sleep(30)


async def goodbye_is_lost_in_a_partition(world):
    """A member stops while it is cut off, and returns at once while it still is."""
    await start_and_merge(world)
    cut_off(world, 0)
    await world.leave(1)
    await world.start(1, bootstrap=2)
    await trio.sleep(15)
    for machine in world.machines:
        machine.node.mode.merger.merge_now()
    await trio.sleep(30)


async def voter_stops_before_the_commit_arrives(world):
    """A member accepts a record, loses its connections and stops without learning whether it was decided."""
    await start_and_merge(world)
    member, accepted = world.machines[1].node.mode.merger.member, trio.Event()
    write = member.write

    async def write_and_lose_connections(link, state):
        await write(link, state)
        if state.accepted is not None:
            cut_off(world, 1)
            accepted.set()

    member.write = write_and_lose_connections
    await accepted.wait()
    await world.leave(1)


async def voter_is_called_while_it_stops(world):
    """The last checkpoint takes so long that a merge falls due meanwhile."""
    await start_and_merge(world)
    machine = world.machines[1]
    save = machine.node.checkpoints.save

    async def save_slowly(*arguments):
        await trio.sleep(7)
        return await save(*arguments)

    machine.node.checkpoints.save = save_slowly
    world.stop(1)
    await machine.ended.wait()
