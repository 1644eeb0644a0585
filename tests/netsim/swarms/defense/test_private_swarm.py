"""Private swarms and allow-lists in virtual time: which nodes take part in merges, and what their status reports."""

import random

import pytest
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.reputation import NOT_ALLOWED
from gossamer.netsim.world.queries import last_merge_of, merge_count_of
from gossamer.netsim.world.world import World
from gossamer.node.daemon.control.replies import make_advert, make_invite
from gossamer.node.daemon.control.socket import MakeAdvert, MakeInvite
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.swarm_key import SwarmKey
from tests.gossip.world import MemoryDisk
from tests.netsim.swarms.node_status import status_of
from tests.netsim.waiting import until
from tests.netsim.world.besieged import besieged_world, simulated
from tests.netsim.world.text_runs import SPEC, global_weights_by_node

KEY = SwarmKey(b"k" * 32)


def give_swarm_key(world: World, *numbers: int) -> None:
    for number in numbers:
        world.network.swarm_keys[world.machines[number].peer] = KEY


def test_private_swarm_merges_and_excludes_strangers() -> None:
    async def main(seed: int) -> None:
        async with besieged_world(seed) as world:
            give_swarm_key(world, 0, 1)
            members = [await world.start(0), await world.start(1, bootstrap=0)]
            stranger = await world.start(2, bootstrap=0)
            await until(lambda: all(merge_count_of(node) == 1 for node in members), seconds=90)
            assert len(global_weights_by_node(members)) == 1
            assert [node.contact.members.peers() for node in members] == [
                [members[1].contact.local],
                [members[0].contact.local],
            ]
            for node in members:
                assert status_of(node).private
                assert all(len(last_merge_of(node).contributors) == 2 for node in members)
            assert status_of(members[0]).refusals["swarm-key"] > 0
            outside = status_of(stranger)
            assert (outside.peers, outside.private) == ([], False)
            assert "swarm key" in outside.problem
            # A private swarm cannot be advertised.
            with pytest.raises(GossamerError, match="this swarm is private"):
                make_advert(members[0].contact, MakeAdvert(expires_s=60), lambda: 1_000_000)
            options = ContactOptions(
                agent="test/1", limits=members[0].contact.limits, swarm_key=KEY, advertise="for all"
            )
            with pytest.raises(GossamerError, match="this swarm is private"):
                Rendezvous(
                    Contact(
                        transport=members[0].contact.transport,
                        disk=MemoryDisk(),
                        signer=members[0].contact.signer,
                        rng=random.Random(1),
                        options=options,
                        spec=SPEC,
                        wall_time_s=trio.current_time,
                    )
                )
            # With the key that an invite leads to, the stranger becomes a member.
            answer = make_invite(members[0].contact, MakeInvite(), lambda: 1_000_000)
            assert answer["secret"] is True
            invite = Invite.parse(answer["invite"], now_unix_s=1_000_000)
            assert invite.credential == KEY.ticket(1_000_000 + 7 * 86_400)
            await world.leave(2)
            give_swarm_key(world, 2)
            joined = await world.start(2, bootstrap=0)
            await until(lambda: len(joined.contact.members.peers()) == 2, seconds=60)
            # A node with an outdated swarm key reports the problem, even if it was started without a
            # bootstrap peer.
            await world.leave(1)
            world.network.swarm_keys[world.machines[1].peer] = SwarmKey(b"o" * 32)
            left_behind = await world.start(1)
            await until(lambda: "swarm key" in status_of(left_behind).problem, seconds=30)

    simulated(main, 9)


def test_peer_missing_from_the_allow_list_is_shown_as_banned() -> None:
    async def main(seed: int) -> None:
        async with besieged_world(seed) as world:
            restricted, friend, other, _ = (machine.peer for machine in world.machines)
            world.network.allowed[restricted] = [friend]
            nodes = [
                await world.start(1),
                await world.start(0, bootstrap=1),
                await world.start(2, bootstrap=1),
            ]
            await until(lambda: len(nodes[1].contact.members.peers()) == 2, seconds=60)
            await trio.sleep(30)
            assert nodes[1].contact.transport.peers() == {friend}
            shown = {peer.peer: peer for peer in status_of(nodes[1]).peers}
            assert (shown[other].state, shown[other].last_problem) == ("banned", NOT_ALLOWED)
            assert shown[friend].state == "alive"
            assert status_of(nodes[1]).refusals["not-allowed"] > 0
            assert nodes[0].contact.transport.peers() == {restricted, other}

    simulated(main, 10)
