"""An offer that only the other side of a fork has merged counts once. The ``conservation`` checker judges that."""

import pytest
import trio

from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import head_of, wait_for_height
from gossamer.netsim.world.trainer import trainer_of
from tests.netsim.marked_swarm import FOUR_SHARDS, simulate_marked
from tests.netsim.waiting import until

STRAYING, APART = 3, 4


async def fork_after_the_offer(swarm):
    """The others merge the offer while its member sleeps. One machine decides that round without it."""
    world, straying = swarm.world, swarm.node(STRAYING)
    apart = world.machines[APART].peer
    world.fault_free_since_s = None
    cut = world.network.split(lambda peer: peer == apart)
    is_offered = trio.Event()

    async def miss_the_record(*_):
        is_offered.set()
        await trio.sleep(1)
        raise OSError("cut off")

    override(straying.mode.merger.due, lambda *_, **__: None)
    override(straying.mode.merger.step.prepare, miss_the_record)
    await is_offered.wait()
    with world.asleep(STRAYING):
        merged, left_out = [await wait_for_height(swarm.node(number), 2) for number in (0, APART)]
        assert straying.contact.local in merged.contributors
        assert straying.contact.local not in left_out.contributors
        world.network.split(lambda peer: peer in (apart, straying.contact.local))
        world.network.heal([cut])


@pytest.mark.parametrize(
    ("keys", "decides", "restarts"),
    [
        ("", False, False),
        (FOUR_SHARDS, False, True),
        ('outer.wire = "fp32"', False, False),
        (FOUR_SHARDS, True, False),
    ],
    ids=["whole", "restart", "lossless", "deciding-side"],
)
def test_offer_that_only_another_branch_has_merged_is_not_merged_again(keys, decides, restarts):
    async def script(swarm):
        world = swarm.world
        await fork_after_the_offer(swarm)
        is_apart = True

        def sit_out(node):
            async def contribute(original, *args):
                return None if is_apart else await original(*args)

            override(node.mode.merge_host.contributions.contribute, contribute)
            return node.mode

        mode = sit_out(swarm.node(STRAYING))
        await until(lambda: mode.merge_host.head == head_of(swarm.node(APART)), 120)
        if restarts:
            await mode.checkpointer.take()
            world.kill(STRAYING)
            mode = sit_out(await world.start(STRAYING))
        for number in range(STRAYING) if decides else ():
            world.pause(number)  # A side that does not train leaves the combination to the other.
        world.network.heal()
        await until(lambda: len({each.node.mode.merge_host.head for each in world.machines}) == 1, 200)
        is_apart = False
        await wait_for_height(swarm.node(STRAYING), mode.merger.head_height + 1)
        assert swarm.steps_in(trainer_of(swarm.node(STRAYING)).observe(), STRAYING) == swarm.taken(STRAYING)

    simulate_marked(
        script, f"{keys}\nmerge = {{ period_s = 5, wait_s_max = 5 }}", step_s=(2.0,) * 5, every_steps=4
    )
