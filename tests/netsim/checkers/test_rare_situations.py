"""Rare situations in which the nodes behave correctly, and which a checker could mistake for a violation."""

from functools import partial

import torch
import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.merge.history.chain import RECORDS
from gossamer.netsim.learners.quadratic import quadratic_marks
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.marks import MARK
from gossamer.netsim.world.queries import have_one_head, head_of, wait_for_height
from gossamer.training.spec.run_spec import parse_run_spec
from tests.netsim.checked_world import merging_every, simulate
from tests.netsim.marked_swarm import FOUR_SHARDS, simulate_marked
from tests.netsim.waiting import idle, until
from tests.sim.departures import contributors, height

SPEC = merging_every(12, step_s=3)


def run(script, machines):
    assert simulate(script, machines=machines, spec=SPEC, step_s=3) == []


def test_a_member_whose_only_merge_is_damaged_offers_its_weights_to_the_first_round():
    async def script(world):
        machine, node = world.machines[0], await world.start(0)
        await wait_for_height(node, 1)
        lost = node.mode.merger.head_record
        await node.mode.checkpointer.take()
        world.kill(0)
        await machine.ended.wait()
        world.fault_free_since_s = None
        machine.disk.flip_bit(f"{RECORDS}/{head_of(node).hex()}", 100)
        node = await world.start(0)
        await until(lambda: height(world, 0) > 1, 60)
        assert lost not in node.mode.merge_chain().records()

    run(script, machines=1)


def test_two_voters_that_hear_each_other_but_fail_to_vote_fork_and_heal():
    async def script(world):
        nodes = await world.start_all()
        await wait_for_height(nodes[0], 2)
        world.fault_free_since_s, is_failing = None, True

        async def answer(member, honest, peer, request):
            if is_failing and peer != member:
                raise CallRefused("failed", "its device hangs")
            return await honest(peer, request)

        for node in nodes:
            override(node.mode.merger.member.answer, partial(answer, node.contact.local))
        await until(lambda: (contributors(world, 0), contributors(world, 1)) == ({0}, {1}), 200)
        is_failing = False
        await until(lambda: have_one_head(nodes) and contributors(world, 0) == {0, 1}, 200)

    run(script, machines=2)


def test_two_voters_whose_devices_hang_together_merge_together_again():
    async def script(world):
        nodes = await world.start_all()
        await wait_for_height(nodes[0], 2)
        world.fault_free_since_s = None
        for machine in world.machines:
            machine.compute.suspend()
        await idle(240)
        before = height(world, 0)
        for machine in world.machines:
            machine.compute.resume()
        await until(lambda: height(world, 0) > before + 1 and contributors(world, 0) == {0, 1}, 200)
        await until(lambda: have_one_head(nodes))

    run(script, machines=2)


def test_a_power_cut_while_a_member_encodes_repeats_no_step():
    async def script(swarm):
        world, was_cut = swarm.world, trio.Event()
        await swarm.merges(1)

        def encode_without_power(encode, *args):
            if not was_cut.is_set():
                was_cut.set()
                world.power_cut(1)
            return encode(*args)

        override(swarm.node(1).mode.merge_host.values.encode_partition, encode_without_power)
        await was_cut.wait()
        await world.machines[1].ended.wait()
        await world.start(1)
        await until(lambda: height(world, 1) > 3 and len(contributors(world, 1)) == 2, 120)

    simulate_marked(script, step_s=(1.0, 1.0), is_large=True)


def test_a_step_that_only_one_of_four_shards_has_kept_is_three_quarters_missing():
    registry = quadratic_marks(256, parse_run_spec(f'name = "marks"\n{FOUR_SHARDS}'), 16384)
    weights, mark = torch.zeros(16384), registry.assign(0)
    weights[registry.positions[registry.marks == mark][0]] = MARK
    assert registry.count_missing(registry.taken_by(0), weights) == 0.75
