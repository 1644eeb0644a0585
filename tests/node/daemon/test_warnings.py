"""Ten common failures, and the warning that ``gossamer status`` shows for each within a minute.

Each entry of SITUATIONS is injected into a small swarm in virtual time, except for two that need real
sockets. The warning must name the cause and the fix. A healthy swarm must produce no warnings.
"""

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
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.world import World, open_world
from gossamer.node.costs import Costs
from gossamer.node.daemon.rendezvous_daemon import RendezvousHandlers
from gossamer.node.node import Node
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.node.status import NodeStatus
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.transport import open_libp2p
from gossamer.training.inner.learner import SliceReport
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import SgdSpec
from tests.conftest import deterministic_run
from tests.gossip.world import MemoryDisk
from tests.netsim.plain_specs import plain_spec
from tests.netsim.small_world import open_small_world
from tests.netsim.swarms.node_status import status_of
from tests.netsim.world.text_runs import SPEC, finished, live, small_corpus
from tests.node.peers.simulated_rendezvous import rendezvous_on

WITHIN_S = 60.0

LONG = plain_spec("""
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
"""Takes 100 seconds at SLOW speed, with a merge every ten."""
SLOW = Costs(step_s=0.25)

GetStatus = Callable[[], NodeStatus]
"""Returns what ``gossamer status`` would show."""
Planted = AbstractAsyncContextManager[GetStatus]


@contextlib.asynccontextmanager
async def world(machines: int, spec: RunSpec = LONG, *, of_text: bool = False) -> AsyncIterator[World]:
    """Open a world of slow machines. With ``of_text``, they train a real language model, for tests about the loss."""
    opened = (
        open_world(spec, small_corpus(), machines=machines, seed=3)
        if of_text
        else open_small_world(spec, machines=machines, seed=3)
    )
    async with opened as world:
        for machine in world.machines:
            machine.costs = SLOW
        yield world


def status_getter(node: Node) -> GetStatus:
    return partial(status_of, node)


# --- not learning -----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def the_rate_is_too_high() -> AsyncIterator[GetStatus]:
    optimizer = SgdSpec(learning_rate=1.0, clip_norm=1_000.0)
    async with world(1, msgspec.structs.replace(LONG, optimizer=optimizer), of_text=True) as alone:
        yield status_getter(await alone.start(0))


@contextlib.asynccontextmanager
async def the_loss_is_nan() -> AsyncIterator[GetStatus]:
    """Simulates an overflow caused by the GPU or the data."""

    def overflow(node: WeightsNode) -> None:
        take = node.mode.trainer.learner.run_slice

        def run_slice(steps: int) -> SliceReport:
            return SliceReport(steps, take(steps).tokens, math.nan)

        node.mode.trainer.learner.run_slice = run_slice  # type: ignore[method-assign]

    async with world(1) as alone:
        alone.machines[0].corrupt = overflow
        yield status_getter(await alone.start(0))


# --- not connected ----------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def nothing_listens_at_the_address() -> AsyncIterator[GetStatus]:
    async with world(2) as swarm:
        yield status_getter(await swarm.start(0, bootstrap=1))


@contextlib.asynccontextmanager
async def joining(peer: str, address: str) -> AsyncIterator[GetStatus]:
    """Run a rendezvous, which starts instantly, on real sockets with ``peer`` at ``address`` as its bootstrap peer."""
    identity = Identity.generate()
    async with open_libp2p(identity, listen=[]) as transport, open_service_nursery() as nursery:
        node = Rendezvous(
            Contact(
                transport=transport,
                disk=MemoryDisk(),
                signer=identity,
                rng=random.Random(0),
                options=ContactOptions(
                    agent="test", bootstrap=[f"{address}/p2p/{peer}"], limits=DEFAULT_LIMITS
                ),
                spec=LONG,
                wall_time_s=trio.current_time,
            )
        )
        nursery.start_soon(node.run)
        yield RendezvousHandlers(node, "node", node.stop).snapshot


@contextlib.asynccontextmanager
async def a_web_server_is_at_the_address() -> AsyncIterator[GetStatus]:
    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
    async with open_service_nursery() as nursery, joining(Identity.generate().peer, address) as get_status:
        nursery.start_soon(trio.serve_listeners, answer, [listener])
        yield get_status


@contextlib.asynccontextmanager
async def the_swarm_is_private() -> AsyncIterator[GetStatus]:
    swarm_key, listen = SwarmKey(b"k" * 32), ["/ip4/127.0.0.1/tcp/0"]
    async with (
        open_libp2p(Identity.generate(), listen=listen, swarm_key=swarm_key) as member,
        joining(member.local.peer, member.local.addresses[0]) as get_status,
    ):
        yield get_status


@contextlib.asynccontextmanager
async def the_peer_is_in_another_run() -> AsyncIterator[GetStatus]:
    async with world(2) as swarm:
        await swarm.start(1)
        swarm.spec = SPEC
        yield status_getter(await swarm.start(0, bootstrap=1))


@contextlib.asynccontextmanager
async def no_member_can_be_reached() -> AsyncIterator[GetStatus]:
    """All members reach a rendezvous that does not relay, but a firewall separates one of them from the others."""
    async with world(4) as swarm:
        one, *others, _ = (machine.peer for machine in swarm.machines)
        swarm.network.cut([one], others)
        async with rendezvous_on(swarm, swarm.machines[3]):
            for number in (1, 2):
                await swarm.start(number, bootstrap=3)
            swarm.network.hosts[swarm.machines[3].peer].allow_detours(lambda peer: False)
            yield status_getter(await swarm.start(0, bootstrap=3))


# --- cloned -----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def its_home_was_copied() -> AsyncIterator[GetStatus]:
    """Both copies run, and only a third node is connected to the copy."""

    async def run_copy(original: WeightsNode, third: WeightsNode) -> None:
        copy = RegisterTable(
            signer=original.contact.signer, run=third.contact.run_id, incarnation=1, limits=DEFAULT_LIMITS
        )
        while True:
            # Each process has its own clock.
            copy.publish("heartbeat", original._heartbeat(), 1_000 + trio.current_time())
            for mine, theirs in ((copy, third.contact.registers), (third.contact.registers, copy)):
                for packed in mine.compare(theirs.versions()).missing:
                    theirs.offer(packed, trio.current_time())
            await trio.sleep(2)

    async with world(2) as swarm, trio.open_nursery() as nursery:
        original, third = await swarm.start(0), await swarm.start(1, bootstrap=0)
        assert isinstance(original.mode, WeightsMode)
        assert isinstance(third.mode, WeightsMode)
        nursery.start_soon(run_copy, original, third)
        yield status_getter(original)
        nursery.cancel_scope.cancel()


# --- stale ------------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def the_disk_is_full() -> AsyncIterator[GetStatus]:
    async with world(1) as alone:
        node = await alone.start(0)
        alone.machines[0].disk.capacity_bytes = 0
        yield status_getter(node)


@contextlib.asynccontextmanager
async def merges_leave_it_out() -> AsyncIterator[GetStatus]:
    """A node with faulty hardware or very different data looks like an attacker to the others."""
    async with world(4) as swarm:
        swarm.machines[3].corrupt = ATTACKERS["turned-inputs"].corrupt
        nodes = await swarm.start_all()
        yield status_getter(nodes[3])


# --- the list ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Situation:
    """A failure to inject, and the cause and advice that its warning must contain."""

    plant: Callable[[], Planted]
    reason: str
    advice: str
    virtual: bool = True


SITUATIONS = [
    Situation(the_rate_is_too_high, "worse than guessing", "lower learning_rate under [optimizer]"),
    Situation(the_loss_is_nan, "their loss is not a number", "lower learning_rate under [optimizer]"),
    Situation(nothing_listens_at_the_address, "no other node is connected: cannot reach", "gossamer invite"),
    Situation(
        a_web_server_is_at_the_address,
        "HTTP/1.1 400 Bad Request",
        "gossamer invite",
        virtual=False,
    ),
    Situation(the_peer_is_in_another_run, "is in another run", "gossamer invite"),
    Situation(
        the_swarm_is_private,
        "may be in a private swarm",
        "gossamer join 'INVITE'",
        virtual=False,
    ),
    Situation(no_member_can_be_reached, "connected with none of them", "gossamer doctor"),
    Situation(its_home_was_copied, "key is in use twice", "gossamer keys renew"),
    Situation(the_disk_is_full, "checkpoint failed", "free disk space"),
    Situation(merges_leave_it_out, "did not include this node's training", 'outliers = "keep"'),
]


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.plant.__name__)
def test_status_shows_cause_and_fix_within_a_minute(situation: Situation) -> None:
    async def watch() -> None:
        async with situation.plant() as get_status:
            warnings: list[str] = []
            with trio.move_on_after(WITHIN_S):
                while not any(situation.reason in text for text in warnings):
                    await trio.sleep(0.1)
                    warnings = [text for label, text in status_lines(get_status()) if label == "warn"]
        (warning,) = (text for text in warnings if situation.reason in text)
        assert situation.advice in warning.replace("\\[", "[")

    with deterministic_run(0):
        trio.run(watch, clock=SimClock() if situation.virtual else None)


@pytest.mark.system
async def test_healthy_swarm_shows_no_warnings(autojump_clock: SimClock) -> None:
    """This holds for the whole run, even though one member leaves, another is killed, and both return."""
    warnings: set[str] = set()

    async def listen(swarm: World) -> None:
        while True:
            await trio.sleep(0.5)
            warnings.update(
                problem for machine in swarm.up() for problem in status_getter(machine.node)().problems
            )

    async with world(4, of_text=True) as swarm, trio.open_nursery() as nursery:
        await swarm.start_all()
        nursery.start_soon(listen, swarm)
        await trio.sleep(20)
        await swarm.leave(1)
        await trio.sleep(20)
        await swarm.start(1)
        await trio.sleep(10)  # Two of four members missing at once would trigger a warning.
        swarm.kill(2)
        await trio.sleep(20)
        await swarm.start(2)
        with trio.fail_after(120):
            while not finished(live(swarm)):
                await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert warnings == set()
