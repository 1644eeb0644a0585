"""A node whose home has one damaged or missing file goes on with all that the others still tell it."""

from __future__ import annotations

import pytest
import trio

from gossamer.netsim.world.world import World
from gossamer.node.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.weights.gossip_node import GossipNode
from tests.netsim.checked_world import simulate


async def merged(world: World, number: int, height: int) -> GossipNode:
    """The node of a machine, once it remembers a merge of at least that height."""
    node = world.machines[number].node
    assert isinstance(node, GossipNode)
    with trio.fail_after(600):
        while (last := node.merges._memory.state.last_merge) is None or last.height < height:
            await trio.sleep(0.05)
    return node


def learned_since(node: GossipNode) -> int:
    """Tokens that are in its weights and not in the last merge."""
    return node.trainer.tokens - node.merge_host.tokens_at_anchor


@pytest.mark.parametrize("damaged", [CHECKPOINTS, "merges/records"])
def test_what_was_learned_since_the_last_merge_is_not_lost_with_one_file(damaged: str) -> None:
    async def script(world: World) -> None:
        await world.start_all()
        node = await merged(world, 2, 1)
        await trio.sleep(45)
        before = learned_since(node)
        await world.leave(2)
        disk = world.machines[2].disk
        disk.flip_bit(max(disk.files_in(damaged)), 100)
        again = await world.start(2)
        assert isinstance(again, GossipNode)
        with trio.fail_after(60):
            while again.merge_host.anchor is None:
                await trio.sleep(0.05)
        assert learned_since(again) > 0.7 * before
        assert again.checkpointer.resumed is not None
        assert not again.checkpointer.resumed.state, "a copy of the model would stay in memory"

    simulate(script, machines=3, checked=False)


def test_two_go_on_merging_after_the_promise_of_one_was_damaged() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        await merged(world, 1, 1)
        await world.leave(1)
        world.machines[1].disk.flip_bit("merges/promise", 100)
        await world.start(1)
        await merged(world, 1, 2)

    simulate(script, machines=2, checked=False)
