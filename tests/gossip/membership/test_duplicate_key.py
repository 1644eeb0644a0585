"""A key that two nodes use: both find out, and nobody else is taken for a copy of itself."""

from __future__ import annotations

import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.membership.duplicate_key import OVER_AFTER_S, OWN_KEY, KeyUse
from gossamer.gossip.membership.register_table import ANSWERED_AT_ONCE, NoticeTable
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.p2p.transport import PeerId, Traffic
from tests.conftest import Entries
from tests.gossip.world import RUN, heartbeat

SIGNERS = [StubSigner(machine_peer(0, number), world_key(0)) for number in range(6)]
ALICE, BOB, CAROL = SIGNERS[:3]
HERE, THERE = "/ip4/192.0.2.1/tcp/4100", "/ip4/192.0.2.2/tcp/4100"


class Connections:
    """As much of a transport as is asked about keys; a copy of this node answers at the addresses ``copies``."""

    local = SimpleNamespace(peer=ALICE.peer)

    def __init__(self, copies: Sequence[str] = ()) -> None:
        self.copies = copies
        self.refused_s: dict[str, float] = {}

    def traffic(self) -> Traffic:
        return Traffic(0, 0, 0, 0, {}, self.refused_s)

    async def answers_at(self, peer: PeerId, address: str) -> None:
        assert peer == ALICE.peer
        await trio.sleep(0.1)
        if address not in self.copies:
            raise PeerUnreachable("that is this node itself")


class Node:
    """A table of notices, and what it makes of those that are its own and that it has not written."""

    def __init__(self, identity: Any = ALICE, *, incarnation: int = 1, silent: bool = False) -> None:
        self.table = NoticeTable(signer=identity, run=RUN, incarnation=incarnation, limits=DEFAULT_LIMITS)
        self.key_use = KeyUse(Connections())  # type: ignore[arg-type]
        self.table.on_answer(self.key_use.answered)
        self.silent = silent
        self.beat()

    def beat(self) -> None:
        if not self.silent:
            self.table.publish("heartbeat", heartbeat(), trio.current_time())

    def meet(self, other: Node) -> None:
        """A round of reconciliation."""
        for one, two in ((self.table, other.table), (other.table, self.table)):
            for packed in one.compare(two.versions()).missing:
                two.offer(packed, trio.current_time())


def warned(watching: Node | KeyUse) -> bool:
    """Whether a person would be told that the key is in use twice."""
    problem = (watching.key_use if isinstance(watching, Node) else watching).problem
    assert not problem or ("in use twice" in problem and "gossamer keys renew" in problem)
    return bool(problem)


async def live(nodes: Sequence[Node], *, seconds: float, every_s: float = 2.0) -> None:
    """All beat, and each meets one other, for so long."""
    rng = random.Random(0)
    for _ in range(round(seconds / every_s)):
        await trio.sleep(every_s)
        for node in nodes:
            node.beat()
            node.meet(rng.choice([each for each in nodes if each is not node]))


@pytest.mark.parametrize(("every_s", "seconds"), [(0.2, 20), (2.0, 60), (10.0, 240)])
async def test_both_of_two_with_one_key_know_it_soon_and_a_third_is_sure_of_itself(
    autojump_clock: SimClock, told: Entries, every_s: float, seconds: float
) -> None:
    one, copy, third = Node(), Node(), Node(BOB)
    await live([one, copy, third], seconds=seconds, every_s=every_s)
    assert [warned(node) for node in (one, copy, third)] == [True, True, False]
    assert len(told) == 2, "each logs it once"


async def test_it_is_over_soon_after_one_of_them_has_another_key(autojump_clock: SimClock) -> None:
    one, copy, third = Node(), Node(), Node(BOB)
    await live([one, copy, third], seconds=60)
    await live([one, Node(CAROL), third], seconds=OVER_AFTER_S + 4)
    assert not warned(one)


async def test_a_rendezvous_knows_that_a_member_has_its_key(autojump_clock: SimClock) -> None:
    rendezvous, copy, third = Node(silent=True), Node(), Node(BOB)
    await live([rendezvous, copy, third], seconds=60)
    assert warned(rendezvous)


@pytest.mark.parametrize("seed", range(4))
async def test_what_earlier_lives_have_left_behind_is_no_copy(autojump_clock: SimClock, seed: int) -> None:
    """Restarts, some from a backup or with a clock set back, in a swarm whose members were not all there each time."""
    rng = random.Random(seed)
    others = [Node(identity) for identity in SIGNERS[1:6]]
    incarnation = 1_000
    for _ in range(10):
        incarnation = max(1, incarnation + rng.choice([1, 1, 1, -2, -900]))
        node = Node(incarnation=incarnation)
        await live([node, *rng.sample(others, 3)], seconds=rng.uniform(4, 60))
        assert not warned(node)
        incarnation = node.table.incarnation


async def test_two_with_one_key_do_not_flood_the_others(autojump_clock: SimClock) -> None:
    one, copy = Node(), Node()
    for _ in range(1_000):
        one.meet(copy)
    assert one.table.incarnation <= 2 + 2 * ANSWERED_AT_ONCE


async def test_who_answers_where_this_node_is_said_to_be(autojump_clock: SimClock) -> None:
    for copies, found in (([], False), ([THERE], True)):
        key_use = KeyUse(Connections(copies), [HERE, THERE])  # type: ignore[arg-type]
        with trio.move_on_after(1):
            await key_use.visit_named()
        assert warned(key_use) == found


async def test_who_has_dialled_with_our_key(autojump_clock: SimClock) -> None:
    connections = Connections()
    key_use = KeyUse(connections)  # type: ignore[arg-type]
    connections.refused_s = {"not-allowed": trio.current_time()}
    assert not warned(key_use)
    connections.refused_s[OWN_KEY] = trio.current_time()
    assert warned(key_use)
    await trio.sleep(OVER_AFTER_S + 1)
    assert not warned(key_use)
