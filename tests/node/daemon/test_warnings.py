"""Ten ways in which a run fails somebody who did nothing wrong, and what ``gossamer status`` says within a minute.

The list is SITUATIONS. Each is planted in a small swarm in virtual time, but for two that take real sockets. What is
said must name the reason, and what to type; and a swarm in which all is well is warned of nothing.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial

import msgspec
import pytest
import trio

from gossamer.cli.views.status import status_lines
from gossamer.common.background import open_service_nursery
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.membership.register_table import NoticeTable
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.world import World, open_world
from gossamer.node.costs import Costs
from gossamer.node.daemon.rendezvous_daemon import RendezvousCommands
from gossamer.node.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.node.status import NodeStatus
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from gossamer.training.spec.sections import SgdSpec
from tests.conftest import one_history
from tests.gossip.world import MemoryDisk
from tests.netsim.small_world import open_small_world
from tests.netsim.swarms.test_private_swarm import status_of
from tests.netsim.world.test_world import SPEC, finished, live, small_corpus
from tests.node.test_rendezvous import rendezvous_on

WITHIN_S = 60.0

LONG = parse_run_spec("""
name = "long"
[model]
layers = 1
width = 8
heads = 1
context = 8
[data]
held_out_bytes = 4096
[train]
steps = 400
batch = 1
[exchange]
every_steps = 20
fragments = 1
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 10 }]
""")
"""100 seconds on a machine of SLOW, with a merge every ten."""
SLOW = Costs(step_s=0.25)

Look = Callable[[], NodeStatus]
"""What ``gossamer status`` would show."""
Planted = AbstractAsyncContextManager[Look]


@contextlib.asynccontextmanager
async def world(machines: int, spec: RunSpec = LONG, *, of_text: bool = False) -> AsyncIterator[World]:
    """``of_text``: its nodes learn a language, where how well they do is the question."""
    opened = (
        open_world(spec, small_corpus(), machines=machines, seed=3)
        if of_text
        else open_small_world(spec, machines=machines, seed=3)
    )
    async with opened as world:
        for machine in world.machines:
            machine.costs = SLOW
        yield world


def looking_at(node: object) -> Look:
    assert isinstance(node, GossipNode)
    return partial(status_of, node)


# --- not learning -----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def the_rate_is_too_high() -> AsyncIterator[Look]:
    optimizer = SgdSpec(learning_rate=1.0, clip_norm=1_000.0)
    async with world(1, msgspec.structs.replace(LONG, optimizer=optimizer), of_text=True) as alone:
        yield looking_at(await alone.start(0))


@contextlib.asynccontextmanager
async def steps_come_to_no_number() -> AsyncIterator[Look]:
    """A graphics card that overflows, or data that do."""

    def overflow(node: GossipNode) -> None:
        take = node.trainer.run_slice

        def run_slice(steps: int) -> SliceReport:
            return SliceReport(steps, take(steps).tokens, math.nan)

        node.trainer.run_slice = run_slice  # type: ignore[method-assign]

    async with world(1) as alone:
        alone.machines[0].spoil = overflow
        yield looking_at(await alone.start(0))


# --- not connected ----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def nobody_is_at_the_address() -> AsyncIterator[Look]:
    async with world(2) as swarm:
        yield looking_at(await swarm.start(0, bootstrap=1))


@contextlib.asynccontextmanager
async def joining(peer: str, address: str) -> AsyncIterator[Look]:
    """Over real sockets, told of ``peer`` at ``address``; a rendezvous, as that is up at once."""
    identity = Identity.generate()
    async with open_libp2p(identity, listen=[]) as transport, open_service_nursery() as nursery:
        node = Rendezvous(
            transport=transport,
            disk=MemoryDisk(),
            signer=identity,
            rng=random.Random(0),
            options=ContactOptions(agent="test", bootstrap=[f"{address}/p2p/{peer}"], limits=DEFAULT_LIMITS),
            spec=LONG,
            wall_time_s=trio.current_time,
        )
        nursery.start_soon(node.run)
        yield RendezvousCommands(node, "node", node.stop).snapshot


@contextlib.asynccontextmanager
async def a_web_server_is_at_the_address() -> AsyncIterator[Look]:
    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
    async with open_service_nursery() as nursery, joining(Identity.generate().peer, address) as look:
        nursery.start_soon(trio.serve_listeners, answer, [listener])
        yield look


@contextlib.asynccontextmanager
async def the_swarm_is_private() -> AsyncIterator[Look]:
    swarm_key, listen = SwarmKey(b"k" * 32), ["/ip4/127.0.0.1/tcp/0"]
    async with (
        open_libp2p(Identity.generate(), listen=listen, swarm_key=swarm_key) as member,
        joining(member.local.peer, member.local.addresses[0]) as look,
    ):
        yield look


@contextlib.asynccontextmanager
async def the_address_is_of_another_run() -> AsyncIterator[Look]:
    async with world(2) as swarm:
        await swarm.start(1)
        swarm.spec = SPEC
        yield looking_at(await swarm.start(0, bootstrap=1))


@contextlib.asynccontextmanager
async def no_member_can_be_reached() -> AsyncIterator[Look]:
    """All know each other by a rendezvous, which reaches everybody; a firewall keeps one from the others."""
    async with world(4) as swarm:
        one, *others, _ = (machine.peer for machine in swarm.machines)
        swarm.network.cut([one], others)
        async with rendezvous_on(swarm, swarm.machines[3]):
            for number in (1, 2):
                await swarm.start(number, bootstrap=3)
            yield looking_at(await swarm.start(0, bootstrap=3))


# --- cloned -----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def its_home_was_copied() -> AsyncIterator[Look]:
    """Both copies run; the other one is known to a third node alone."""

    async def run_copy(original: GossipNode, third: GossipNode) -> None:
        copy = NoticeTable(signer=original.signer, run=third.run_id, incarnation=1, limits=DEFAULT_LIMITS)
        while True:
            # Of two processes each has a clock of its own.
            copy.publish("heartbeat", original._heartbeat(), 1_000 + trio.current_time())
            for mine, theirs in ((copy, third.notices), (third.notices, copy)):
                for packed in mine.compare(theirs.versions()).missing:
                    theirs.offer(packed, trio.current_time())
            await trio.sleep(2)

    async with world(2) as swarm, trio.open_nursery() as nursery:
        original, third = await swarm.start(0), await swarm.start(1, bootstrap=0)
        assert isinstance(original, GossipNode)
        assert isinstance(third, GossipNode)
        nursery.start_soon(run_copy, original, third)
        yield looking_at(original)
        nursery.cancel_scope.cancel()


# --- stale ------------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def the_disk_is_full() -> AsyncIterator[Look]:
    async with world(1) as alone:
        node = await alone.start(0)
        alone.machines[0].disk.capacity_bytes = 0
        yield looking_at(node)


@contextlib.asynccontextmanager
async def merges_leave_it_out() -> AsyncIterator[Look]:
    """It computes wrongly, or learns from data of another kind: to the others its weights look like an attack."""
    async with world(4) as swarm:
        swarm.machines[3].spoil = ATTACKERS["turned-inputs"].spoil
        nodes = await swarm.start_all()
        yield looking_at(nodes[3])


# --- the list ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Situation:
    """What is planted, what must be said of it, and what to do about it."""

    plant: Callable[[], Planted]
    reason: str
    advice: str
    virtual: bool = True


SITUATIONS = [
    Situation(the_rate_is_too_high, "worse than guessing", "lower learning_rate under [optimizer]"),
    Situation(steps_come_to_no_number, "their loss is not a number", "lower learning_rate under [optimizer]"),
    Situation(nobody_is_at_the_address, "no other node is connected: cannot reach", "there: gossamer invite"),
    Situation(
        a_web_server_is_at_the_address,
        "another program, which says 'HTTP/1.1 400 Bad Request', answers there",
        "there: gossamer invite",
        virtual=False,
    ),
    Situation(the_address_is_of_another_run, "takes part in another one", "there: gossamer invite"),
    Situation(
        the_swarm_is_private,
        "it may be in a private swarm, whose key this node lacks",
        "gossamer join 'INVITE'",
        virtual=False,
    ),
    Situation(no_member_can_be_reached, "connected with none of them", "gossamer doctor"),
    Situation(its_home_was_copied, "key is in use twice", "gossamer keys renew"),
    Situation(the_disk_is_full, "checkpoint failed", "free disk space"),
    Situation(
        merges_leave_it_out, "merges were made without what this node has learned", 'outliers = "keep"'
    ),
]


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.plant.__name__)
def test_status_says_what_is_wrong_and_what_to_do_within_a_minute(situation: Situation) -> None:
    async def watch() -> None:
        async with situation.plant() as look:
            said: list[str] = []
            with trio.move_on_after(WITHIN_S):
                while not any(situation.reason in text for text in said):
                    await trio.sleep(0.1)
                    said = [text for label, text in status_lines(look()) if label == "warn"]
        (warning,) = (text for text in said if situation.reason in text)
        assert situation.advice in warning.replace("\\[", "[")

    with one_history(0):
        trio.run(watch, clock=SimClock() if situation.virtual else None)


async def test_where_all_is_well_nothing_is_said(autojump_clock: SimClock) -> None:
    """From the first moment to the end, though one member leaves, another is killed, and both come back."""
    said: set[str] = set()

    async def listen(swarm: World) -> None:
        while True:
            await trio.sleep(0.5)
            said.update(problem for machine in swarm.up() for problem in looking_at(machine.node)().problems)

    async with world(4, of_text=True) as swarm, trio.open_nursery() as nursery:
        await swarm.start_all()
        nursery.start_soon(listen, swarm)
        await trio.sleep(20)
        await swarm.leave(1)
        await trio.sleep(20)
        await swarm.start(1)
        await trio.sleep(10)  # Two of four who are away at once would be missed.
        swarm.kill(2)
        await trio.sleep(20)
        await swarm.start(2)
        with trio.fail_after(120):
            while not finished(live(swarm)):
                await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert said == set()
