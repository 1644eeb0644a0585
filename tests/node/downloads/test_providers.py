"""Members stay connected to a joining node for as long as its model download takes."""

import random
import re
from unittest.mock import Mock

import trio
from msgspec.structs import replace

from gossamer.gossip.discovery.connection_manager import HELLO_WAIT_S
from gossamer.gossip.messages import BlobRef
from gossamer.netsim.world.network import address_of
from gossamer.node.downloads.plan_follower import PlanFollower
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.downloads.subjects import DATA
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.transport import PeerInfo
from gossamer.training.spec.run_spec import run_id
from tests.netsim.small_world import open_small_world
from tests.netsim.world.text_runs import SPEC
from tests.node.changes.plans import ANA, FIRST, after
from tests.node.downloads.members import ONE, network


async def test_connections_stay_open_during_a_long_fetch(autojump_clock: object) -> None:
    async with open_small_world(SPEC, machines=2, seed=3) as world:
        nodes = [await world.start(0), await world.start(1, bootstrap=0)]
        await trio.sleep(5)
        async with world.network.open_host(Identity.generate().peer) as transport:
            holders = BaseProviders(
                transport=transport,
                seeds=[PeerInfo(nodes[0].contact.local, (address_of(nodes[0].contact.local),))],
                run=run_id(SPEC),
                agent="test",
                limits=world.network.limits,
            )
            await holders.refresh()
            assert transport.peers() == {node.contact.local for node in nodes}
            await trio.sleep(2 * HELLO_WAIT_S)
            assert transport.peers() == {node.contact.local for node in nodes}


async def test_after_a_change_of_plan_a_member_says_whom_it_waits_for(
    autojump_clock: object, monkeypatch
) -> None:
    spec = after(FIRST, ana=1)
    spec = replace(spec, follows=replace(spec.follows, changes=(replace(spec.follows.changes[0], by=ANA),)))
    async with network() as (_, holders):
        providers = holders(ONE)
        providers.follower = PlanFollower(spec, None, None, None)
        monkeypatch.setattr("gossamer.node.downloads.providers.log", log := Mock())
        with trio.move_on_after(600) as waiting:
            await providers.fetch(BlobRef(root=bytes(32), size=121), DATA)
    assert waiting.cancelled_caught
    assert re.match(
        r"waiting for Ana \(A+\), .* shared data.*gossamer export",
        log.info.call_args.args[0],
    )


async def test_three_joiners_share_a_link_of_20_kbit(autojump_clock: object) -> None:
    """Each takes longer than a whole chunk may."""
    data, fetched = random.Random(0).randbytes(300_000), []

    async def join(world, founder) -> None:
        async with world.network.open_host(peer := Identity.generate().peer) as transport:
            world.network.set_bandwidth(peer, up_bytes_per_s=2500, down_bytes_per_s=2500)
            seeds = [PeerInfo(founder, (address_of(founder),))]
            holders = BaseProviders(
                transport=transport,
                seeds=seeds,
                run=run_id(SPEC),
                agent="test",
                limits=world.network.limits,
                is_slow=True,
            )
            fetched.append(bytes(await holders.fetch(ref)))

    async with open_small_world(SPEC, machines=1, seed=3) as world:
        node = await world.start(0)
        await node.mode.wait_finished()
        ref = await node.store.put(data, owner="base")
        world.network.set_bandwidth(node.contact.local, up_bytes_per_s=2500, down_bytes_per_s=2500)
        with trio.fail_after(1.5 * 3 * len(data) / 2500):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(join, world, node.contact.local)
    assert fetched == [data] * 3
