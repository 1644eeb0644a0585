"""Heartbeat timing."""

import pytest
import trio
from trio.testing import MockClock

from gossamer.p2p.transport import PeerId
from tests.gossip.world import heartbeat
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import SPEC, finished


async def test_address_change_is_announced_promptly(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.node.node.heartbeat_interval_s", lambda members, pace: 1000.0)
    async with open_small_world(SPEC, machines=2, seed=1) as world:
        near, far = await world.start_all()
        await until(lambda: finished([near, far]), seconds=60)
        await trio.sleep(60)
        address = "/ip4/192.0.2.7/tcp/4100"
        world.network.addresses[near.contact.local] = address
        near.contact.transport.announce(())

        def known() -> bool:
            record = far.contact.book.get(near.contact.local)
            return record is not None and address in record.addresses

        await until(known, seconds=15)


async def test_departed_members_do_not_slow_heartbeats(
    autojump_clock: MockClock,
) -> None:
    async with open_small_world(SPEC, machines=2, seed=1) as world:
        nodes = await world.start_all()
        for node in nodes:
            for number in range(200):
                node.contact.members.record_heartbeat(
                    PeerId(str(number)), heartbeat(), trio.current_time(), sent_s=0.0
                )
        await until(lambda: finished(nodes), seconds=60)
        await trio.sleep(60)
        authors: list[PeerId] = []
        nodes[0].contact.registers.on_change(lambda author, kind, body: authors.append(author))
        await trio.sleep(60)
        assert all(authors.count(node.contact.local) > 20 for node in nodes)
