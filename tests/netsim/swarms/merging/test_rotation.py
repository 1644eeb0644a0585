"""With shards in rotation, every step that a member reports as merged is in all of them."""

import pytest
import torch
import trio

from gossamer.gossip.merge.rules.record import tokens_of
from gossamer.gossip.merge.rules.work import work_of
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import (
    discarded_tokens_of,
    global_weights_of,
    head_record_of,
    is_merging,
    merged_tokens_of,
    wait_for_recovery,
)
from gossamer.node.history.tally import MergeCounter
from gossamer.node.model.stored_weights import MergeReplay, open_store
from tests.netsim.marked_swarm import FOUR_SHARDS, simulate_marked
from tests.netsim.waiting import FINE_POLL_S, until

LAST = 2


def rotating(script, keys=FOUR_SHARDS, **options):
    simulate_marked(script, keys, every_steps=4, **options)


def merged_steps(swarm, node):
    """Return the steps that ``node``, a process of the last machine, reports, and check them against the weights."""
    reported = merged_tokens_of(node) // node.spec.train.batch
    assert reported <= swarm.steps_in(global_weights_of(node), LAST)
    return reported


@pytest.mark.parametrize(
    "keys",
    [FOUR_SHARDS, "outer.streaming = true\nexchange.fragments = 4"],
    ids=["shards", "streaming"],
)
def test_paused_member_contributes_to_each_shard(keys):
    async def script(swarm):
        await swarm.merges(3)
        swarm.world.pause(LAST)
        for _ in range(6):
            await swarm.merges(1)
            merged_steps(swarm, swarm.node(LAST))
        assert merged_steps(swarm, swarm.node(LAST)) == swarm.taken(LAST)

    rotating(script, keys, is_large=True)


@pytest.mark.parametrize("is_mid_merge", [True, False])
def test_member_that_stops_leaves_its_steps_in_every_shard(is_mid_merge):
    async def script(swarm):
        node = swarm.node(LAST)
        await swarm.merges(3)
        await trio.sleep(1)
        if is_mid_merge:
            await until(lambda: any(is_merging(swarm.node(each)) for each in range(3)), poll_s=FINE_POLL_S)
        await swarm.world.leave(LAST)
        assert merged_steps(swarm, node) == swarm.taken(LAST)

    rotating(script, is_large=True)


@pytest.mark.parametrize(("is_large", "merges_since"), [(True, 2), (False, 2), (True, 0)])
def test_restart_keeps_the_steps_of_the_checkpoint_in_every_shard(is_large, merges_since):
    async def nothing(_):
        return None

    async def script(swarm):
        await swarm.merges(3)
        await trio.sleep(2)
        checkpointer = swarm.node(LAST).mode.checkpointer
        saved = swarm.registry.taken_by(LAST)
        await checkpointer.take()
        override(checkpointer.take, nothing)
        if merges_since:
            await swarm.merges(merges_since)
            await trio.sleep(1)
        swarm.world.power_cut(LAST)
        node = await swarm.world.start(LAST)
        for _ in range(7):
            await swarm.merges(1)
            merged_steps(swarm, node)
        assert swarm.registry.found_in(global_weights_of(node))[saved].all()

    rotating(script, is_large=is_large)


def test_member_with_a_slow_uplink_hands_over_every_shard():
    async def script(swarm):
        node = swarm.node(LAST)
        swarm.world.network.set_bandwidth(node.contact.local, up_bytes_per_s=16384, down_bytes_per_s=1e7)
        await swarm.merges(3)
        taken = swarm.taken(LAST)
        handed_over = set()
        while len(handed_over) < node.mode.shape.partitions or merged_steps(swarm, node) < taken:
            await swarm.merges(1)
            merged_steps(swarm, node)
            record = head_record_of(swarm.node(0))
            handed_over.update(*(each.moved for each in record.contributors if each.holder))
        assert not discarded_tokens_of(node)

    rotating(script, f'{FOUR_SHARDS}\nouter.wire = "fp32"', dimension=49152, step_s=(0.5, 0.5, 0.5))


def test_member_that_sits_out_merges_reaches_every_shard():
    async def script(swarm):
        while merged_steps(swarm, swarm.node(LAST)) < 2:
            await swarm.merges(1)

    rotating(script, step_s=(1.0, 1.0, 7.0))


def test_weights_in_the_chain_add_up_to_the_tokens_and_the_hash_is_that_of_an_export():
    async def script(swarm):
        await swarm.merges(5)
        mode = swarm.node(0).mode
        assert len(mode.merger.head_record.record.moved) == 1
        assert (await mode.weights("anchor")).hash.hex() == mode.merges.last.weights_hash
        node = swarm.node(LAST)
        await swarm.world.leave(LAST)
        claimed = tokens_of(node.contact.local, node.mode.merge_chain().records())
        assert claimed // node.spec.train.batch == swarm.taken(LAST)

    rotating(script)


@pytest.mark.parametrize("keys", ["", FOUR_SHARDS], ids=["whole", "shards"])
def test_unequal_friends_are_credited_with_their_steps_in_shares_and_in_branches(keys):
    async def script(swarm):
        await swarm.merges(5)
        mode = swarm.node(0).mode
        await mode.merge_now(60)
        counter = MergeCounter()
        counter.follow(mode.merger.chain, mode.rules.weighting)
        peers = [machine.peer for machine in swarm.world.machines]
        batch = swarm.world.spec.train.batch
        steps = [swarm.steps_in(mode.merge_host.global_weights, number) for number in range(3)]
        assert steps[0] > 5 * steps[1]
        assert [counter.current.members[peer].weight // batch for peer in peers] == steps
        assert [work_of(mode.merger.head_record.record.work, peer).tokens // batch for peer in peers] == steps

    simulate_marked(script, keys, step_s=(0.2, 1.2, 1.2))


def test_last_merge_is_rebuilt_from_the_disk_alone():
    async def script(swarm):
        await swarm.merges(6)
        await trio.sleep(1)
        before = global_weights_of(swarm.node(0))
        for number in range(2):
            swarm.world.power_cut(number)
        node = await swarm.world.start(0)
        await wait_for_recovery(node, 60)
        assert torch.equal(global_weights_of(node), before)

    rotating(script, step_s=(1.0, 1.0))


def test_rotation_can_be_exported_without_a_node():
    async def script(swarm):
        await swarm.merges(6)
        await trio.sleep(1)
        mode = swarm.node(0).mode
        store = await open_store(swarm.world.machines[0].disk)
        record = mode.merger.head_record.record
        assert not all(map(store.holds, record.results)), "most merges write only their updates"
        replay = MergeReplay(mode.merger.chain, store, swarm.world.spec, mode.merge_host.values.partitions)
        parts = [(await replay.state_after(record, partition)).global_weights for partition in range(4)]
        assert torch.equal(torch.cat(parts), mode.merge_host.global_weights)

    rotating(script, step_s=(1.0, 1.0))
