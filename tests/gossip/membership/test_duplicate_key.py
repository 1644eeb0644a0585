"""Two nodes with the same key both detect it, and a single node never raises a false alarm."""

import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.membership.duplicate_key import CLEAR_AFTER_S, OWN_KEY, DuplicateKeyDetector
from gossamer.gossip.membership.register_table import IMMEDIATE_REPUBLISHES_MAX, RegisterTable
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.p2p.transport import PeerId, Traffic
from tests.conftest import LogEntries
from tests.gossip.world import RUN, heartbeat

SIGNERS = [StubSigner(machine_peer(0, number), world_key(0)) for number in range(6)]
ALICE, BOB, CAROL = SIGNERS[:3]
HERE, THERE = "/ip4/192.0.2.1/tcp/4100", "/ip4/192.0.2.2/tcp/4100"


class Connections:
    """A stub transport on which a copy of this node answers at the addresses in ``copies``."""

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
    """A register table with a duplicate key detector."""

    def __init__(self, identity: Any = ALICE, *, incarnation: int = 1, silent: bool = False) -> None:
        self.table = RegisterTable(signer=identity, run=RUN, incarnation=incarnation, limits=DEFAULT_LIMITS)
        self.detector = DuplicateKeyDetector(Connections())  # type: ignore[arg-type]
        self.table.on_conflict(self.detector.record_conflict)
        self.silent = silent
        self.beat()

    def beat(self) -> None:
        if not self.silent:
            self.table.publish("heartbeat", heartbeat(), trio.current_time())

    def sync_with(self, other: Node) -> None:
        for one, two in ((self.table, other.table), (other.table, self.table)):
            for packed in one.compare(two.versions()).missing:
                two.offer(packed, trio.current_time())


def warned(watching: Node | DuplicateKeyDetector) -> bool:
    """Return whether the user would see the duplicate key warning."""
    problem = (watching.detector if isinstance(watching, Node) else watching).problem
    assert not problem or ("in use twice" in problem and "gossamer keys renew" in problem)
    return bool(problem)


async def run_swarm(nodes: Sequence[Node], *, seconds: float, every_s: float = 2.0) -> None:
    """For ``seconds``, let each node send heartbeats and sync with a random other node."""
    rng = random.Random(0)
    for _ in range(round(seconds / every_s)):
        await trio.sleep(every_s)
        for node in nodes:
            node.beat()
            node.sync_with(rng.choice([each for each in nodes if each is not node]))


@pytest.mark.parametrize(("every_s", "seconds"), [(0.2, 20), (2.0, 60), (10.0, 240)])
async def test_both_copies_warn_soon_and_a_third_node_does_not(
    autojump_clock: SimClock, log_entries: LogEntries, every_s: float, seconds: float
) -> None:
    one, copy, third = Node(), Node(), Node(BOB)
    await run_swarm([one, copy, third], seconds=seconds, every_s=every_s)
    assert [warned(node) for node in (one, copy, third)] == [True, True, False]
    assert len(log_entries) == 2, "each logs it once"


async def test_warning_clears_after_one_copy_gets_a_new_key(autojump_clock: SimClock) -> None:
    one, copy, third = Node(), Node(), Node(BOB)
    await run_swarm([one, copy, third], seconds=60)
    await run_swarm([one, Node(CAROL), third], seconds=CLEAR_AFTER_S + 4)
    assert not warned(one)


async def test_rendezvous_detects_a_member_with_its_key(autojump_clock: SimClock) -> None:
    rendezvous, copy, third = Node(silent=True), Node(), Node(BOB)
    await run_swarm([rendezvous, copy, third], seconds=60)
    assert warned(rendezvous)


@pytest.mark.parametrize("seed", range(4))
async def test_registers_of_earlier_incarnations_cause_no_warning(
    autojump_clock: SimClock, seed: int
) -> None:
    """Some restarts are from a backup or with the clock set back, and each reaches only part of the swarm."""
    rng = random.Random(seed)
    others = [Node(identity) for identity in SIGNERS[1:6]]
    incarnation = 1_000
    for _ in range(10):
        incarnation = max(1, incarnation + rng.choice([1, 1, 1, -2, -900]))
        node = Node(incarnation=incarnation)
        await run_swarm([node, *rng.sample(others, 3)], seconds=rng.uniform(4, 60))
        assert not warned(node)
        incarnation = node.table.incarnation


async def test_two_copies_do_not_flood_the_swarm(autojump_clock: SimClock) -> None:
    one, copy = Node(), Node()
    for _ in range(1_000):
        one.sync_with(copy)
    assert one.table.incarnation <= 2 + 2 * IMMEDIATE_REPUBLISHES_MAX


async def test_copy_at_a_named_address_is_detected(autojump_clock: SimClock) -> None:
    for copies, expected in (([], False), ([THERE], True)):
        detector = DuplicateKeyDetector(Connections(copies), [HERE, THERE])  # type: ignore[arg-type]
        with trio.move_on_after(1):
            await detector.probe_addresses()
        assert warned(detector) == expected


async def test_inbound_connection_with_our_key_is_detected(autojump_clock: SimClock) -> None:
    connections = Connections()
    detector = DuplicateKeyDetector(connections)  # type: ignore[arg-type]
    connections.refused_s = {"not-allowed": trio.current_time()}
    assert not warned(detector)
    connections.refused_s[OWN_KEY] = trio.current_time()
    assert warned(detector)
    await trio.sleep(CLEAR_AFTER_S + 1)
    assert not warned(detector)
