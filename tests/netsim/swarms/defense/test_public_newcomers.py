"""Newcomers to a run for strangers: how they earn their weight, get their updates, and find a swarm full."""

import dataclasses

import pytest
import trio

from gossamer.common.errors import CallRefused, PeerUnreachable
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.discovery.messages import HELLO_PROTOCOL, Hello
from gossamer.netsim.world.adversaries import drifting
from gossamer.netsim.world.determinism import sim_clock
from gossamer.netsim.world.forgery import override
from gossamer.netsim.world.queries import height_of
from gossamer.netsim.world.world import stub_signer
from gossamer.node.peers.joining import SpecFetcher
from gossamer.p2p.streams.rpc import serve_calls
from gossamer.training.spec.run_spec import run_id
from tests.netsim.checked_world import merging_every, with_merge
from tests.netsim.swarms.defense.public_runs import PUBLIC, join_a_founder
from tests.netsim.swarms.poor_links import STEP_S, run
from tests.netsim.swarms.robust_runs import head, merges, records, status
from tests.netsim.waiting import until


def at_full_weight(node):
    return {peer.peer for peer in status(node).peers if peer.in_merges.full_weight}


@pytest.mark.parametrize(("honest", "hostile"), [(1, 0), (2, 2)])
def test_only_newcomers_that_train_earn_full_weight_behind_a_single_founder(honest, hostile):
    async def script(world):
        for machine in world.machines[1 + honest :]:
            machine.corrupt = drifting
        founder, newcomers = await join_a_founder(world)
        await merges([founder], 16)
        assert at_full_weight(founder) == {node.contact.local for node in newcomers[:honest]}
        assert len(head(founder).roster) == 1

    run(script, PUBLIC, machines=1 + honest + hostile)


def test_a_full_swarm_refuses_strangers_but_not_former_members():
    limits = dataclasses.replace(DEFAULT_LIMITS, merging_members_max=2)
    spec = merging_every(5, with_merge(PUBLIC, wait_s_max=5), step_s=STEP_S)

    async def script(world):
        founder, _ = await world.start(0), await world.start(1, bootstrap=0)
        await merges([founder], 2)
        signer, place = stub_signer(1, 99), founder.contact.transport.local
        async with world.network.open_host(signer.peer) as host:
            fetcher = SpecFetcher(
                run=run_id(spec),
                transport=host,
                signer=signer,
                limits=limits,
                wall_time_s=trio.current_time,
            )
            with pytest.raises(PeerUnreachable, match="this swarm is full"):
                await fetcher.fetch_spec([f"{place.addresses[0]}/p2p/{place.peer}"], None, dht=False)
        late = await world.start(2, bootstrap=0)
        await trio.sleep(25)
        assert height_of(late) == 0
        assert "limit of 2 members" in late.contact.connections.problem
        assert late.contact.local not in founder.contact.members.peers()
        world.stop(1)
        await until(lambda: late.contact.local in founder.contact.swarm.alive(), 400)
        await world.start(1, bootstrap=0)
        await until(lambda: len(founder.contact.swarm.alive()) == 3, 30)

    run(script, spec, machines=3, limits=limits, checked=False)


def test_a_newcomer_can_wait_for_the_seat_of_a_member_that_pauses():
    limits = dataclasses.replace(DEFAULT_LIMITS, merging_members_max=2)
    spec = merging_every(5, PUBLIC, step_s=STEP_S)

    async def script(world):
        founder, _ = await world.start_all()
        await trio.sleep(5)
        signer, place = stub_signer(1, 99), founder.contact.transport.local
        sim_clock().at(20.0, world.pause, 1)
        async with world.network.open_host(signer.peer) as host:
            fetcher = SpecFetcher(
                run=run_id(spec),
                transport=host,
                signer=signer,
                limits=limits,
                wall_time_s=trio.current_time,
            )
            await fetcher.fetch_spec(
                [f"{place.addresses[0]}/p2p/{place.peer}"], None, dht=False, waits_for_seat=True
            )
        assert 20 < trio.current_time() < 100

    run(script, spec, machines=2, limits=limits, checked=False)


def test_a_caller_that_claims_a_full_swarm_does_not_stop_a_lone_founder():
    async def script(world):
        founder, asked = await world.start(0), trio.Event()

        async def refuse(*_):
            asked.set()
            raise CallRefused("full", "no room")

        async with world.network.open_host(stub_signer(1, 99).peer) as host:
            serve_calls(host, HELLO_PROTOCOL, Hello, refuse, limits=DEFAULT_LIMITS, on_malformed=print)
            await host.connect(founder.contact.transport.local)
            await until(asked.is_set, 30)
            await trio.sleep(5)
        assert not founder.contact.connections.awaits_room

    run(script, PUBLIC, machines=1, checked=False)


def test_members_that_the_first_merge_leaves_out_are_not_taken_for_slow():
    async def script(world):
        first, left_out = world.machines[:3], world.machines[3:]
        nodes = await world.start_all()

        async def without_them(honest, proposal):
            if proposal.round.is_genesis:
                kept = {machine.peer for machine in first}
                override(
                    proposal._plan,
                    lambda plan, offers, *_: plan([each for each in offers if each.peer in kept]),
                )
            return await honest(proposal)

        for node in nodes:
            override(node.mode.merger._runner.run, without_them)
        await merges(nodes, 2)
        one, two = ({each.peer for each in record.contributors} for record in records(nodes[0])[:2])
        assert one.isdisjoint(machine.peer for machine in left_out)
        assert len(two) == 5
        assert not any(each.holder for each in records(nodes[0])[1].contributors)

    run(script, merging_every(5, PUBLIC, step_s=STEP_S), machines=5, checked=False)
