"""A newcomer on a slow link catches up with a running swarm promptly, even if a holder fails or lies."""

import random
from collections.abc import Awaitable, Callable
from typing import cast

import pytest
import torch
import trio

from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.rounds import adopter
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.attackers import CorruptingStore
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import (
    global_weights_of,
    height_of,
    last_merge_of,
    live_weights_of,
    merge_count_of,
)
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.node.status import WeightsDownload
from gossamer.node.weights.merging import retention
from gossamer.node.weights.mode import WeightsMode, WeightsNode
from gossamer.training.spec.run_spec import run_id
from tests.conftest import deterministic_run
from tests.netsim.plain_specs import plain_spec
from tests.netsim.waiting import until

MEMBERS = 5
DIMENSION = 1 << 17
STATE_BYTES = 8 * DIMENSION
"""Size of the global weights plus the momentum."""
LINK_BYTES_PER_S = 0.15e6
UPDATES_RETAINED = 4
"""Lower than the default, so that members soon discard the earliest updates."""
MERGES_BEFORE = UPDATES_RETAINED + 1
"""More merges than members retain updates for, so that a newcomer must fetch the full state."""
SLOWDOWN_MAX = 1.3
SPEC = plain_spec("""
name = "joining"
init = "shared"
[train]
steps = 800
[exchange]
every_steps = 20
[schedule]
preset = "every"
[merge]
wait_s_max = 20
[outer]
kind = "nesterov"
""")
"""A merge every ten seconds."""


@pytest.fixture(autouse=True)
def retain_few_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (adopter, retention):
        monkeypatch.setattr(module, "UPDATES_RETAINED", UPDATES_RETAINED)


def run_after_merges(main: Callable[[World], Awaitable[None]]) -> None:
    """Start a swarm, wait for MERGES_BEFORE merges, then run ``main``."""
    problem = QuadraticProblem(dimension=DIMENSION, noise=0.0)

    def learner(machine: SimMachine) -> Quadratic:
        part = (machine.number % MEMBERS + 1, MEMBERS)
        return Quadratic(SPEC, problem, run=run_id(SPEC), peer=machine.peer, part=part)

    async def run() -> None:
        link = LinkModel(latency_s=0.02)
        async with open_sim_network(random.Random(1), link=link) as network, trio.open_nursery() as nursery:
            world = World(network, nursery, spec=SPEC, seed=1, learners=learner)
            for _ in range(MEMBERS):
                world.add_machine(costs=Costs(step_s=0.5))
            nodes = await world.start_all()
            await until(lambda: all(merge_count_of(node) >= MERGES_BEFORE for node in nodes), seconds=600)
            await main(world)
            nursery.cancel_scope.cancel()

    with deterministic_run(1), fast_sleep():
        trio.run(run, clock=SimClock())


async def add_newcomer(world: World, bytes_per_s: float = LINK_BYTES_PER_S) -> tuple[WeightsNode, float]:
    """Start an additional member on a slow link, and return its node and start time."""
    machine = world.add_machine(costs=Costs(step_s=0.5))
    world.network.set_bandwidth(machine.peer, up_bytes_per_s=bytes_per_s, down_bytes_per_s=bytes_per_s)
    start_s = trio.current_time()
    node = await world.start(machine.number, bootstrap=0)
    assert isinstance(node.mode, WeightsMode)
    return node, start_s


async def catch_up_slowdown(node: WeightsNode, start_s: float) -> float:
    """Wait for the global weights, and return the elapsed time as a multiple of the ideal transfer time."""
    await until(lambda: global_weights_of(node) is not None, seconds=120)
    return (trio.current_time() - start_s) / (STATE_BYTES / LINK_BYTES_PER_S)


async def collect_arrivals(node: WeightsNode, arrivals: list[WeightsDownload]) -> None:
    """Sample the download progress that ``node`` reports, until cancelled."""
    while True:
        if (arrival := node.mode.merges.arrival) is not None:
            arrivals.append(arrival)
        await trio.sleep(0.1)


async def merges_until_contributing(node: WeightsNode) -> int:
    """Wait until ``node`` contributes to a merge, and return the number of merges that this took."""
    first_height = height_of(node)
    await until(
        lambda: last_merge_of(node) is not None and last_merge_of(node).contributed,
        seconds=120,
    )
    assert last_merge_of(node) is not None
    return last_merge_of(node).height - first_height


def source_count(node: WeightsNode) -> int:
    """Return the number of peers that supplied a significant share of the download."""
    pulled = node.fetcher.bytes_fetched
    return sum(size > STATE_BYTES / 50 for size in pulled.values())


def test_newcomer_catches_up_at_nearly_link_speed() -> None:
    async def main(world: World) -> None:
        node, start_s = await add_newcomer(world)
        async with trio.open_nursery() as nursery:
            arrivals: list[WeightsDownload] = []
            nursery.start_soon(collect_arrivals, node, arrivals)
            assert await catch_up_slowdown(node, start_s) < SLOWDOWN_MAX
            nursery.cancel_scope.cancel()
        received = [arrival.received for arrival in arrivals if arrival.total == arrivals[-1].total]
        assert received == sorted(received)
        assert 0.99 * STATE_BYTES < arrivals[-1].total < 1.01 * STATE_BYTES
        # Progress counts whole partitions, an eighth each. The last few may arrive together from different holders.
        assert received[0] < 0.3 * STATE_BYTES < 0.6 * STATE_BYTES < received[-1]
        assert len(arrivals[-1].holders) >= 3
        assert source_count(node) >= 3
        assert node.fetcher.bytes_fetched.total() < 1.1 * STATE_BYTES
        assert await merges_until_contributing(node) <= 2

    run_after_merges(main)


def test_newcomer_catches_up_while_merges_continue_during_its_download() -> None:
    async def main(world: World) -> None:
        node, _ = await add_newcomer(world, bytes_per_s=STATE_BYTES / 20.0)
        await until(
            lambda: last_merge_of(node) is not None and last_merge_of(node).contributed,
            seconds=60,
        )
        assert node.fetcher.bytes_fetched.total() < 1.5 * STATE_BYTES

    run_after_merges(main)


@pytest.mark.parametrize(
    "share", [pytest.param(0.1, marks=pytest.mark.slow), 0.5, pytest.param(0.9, marks=pytest.mark.slow)]
)
def test_download_does_not_restart_when_a_holder_dies(share: float) -> None:
    async def main(world: World) -> None:
        node, start_s = await add_newcomer(world)
        await until(lambda: node.fetcher.bytes_fetched.total() > share * STATE_BYTES, seconds=60)
        world.kill(1)
        assert await catch_up_slowdown(node, start_s) < SLOWDOWN_MAX
        assert node.fetcher.bytes_fetched.total() < 1.1 * STATE_BYTES
        assert source_count(node) >= 3
        assert await merges_until_contributing(node) <= 2

    run_after_merges(main)


def test_lying_holder_is_dropped_and_reported() -> None:
    async def main(world: World) -> None:
        liar = world.machines[MEMBERS - 1].node
        assert liar is not None
        liar.blob_server.store = cast(BlobStore, CorruptingStore(liar.store))
        node, start_s = await add_newcomer(world)
        # All partitions are requested at once, so the liar sends parts of several before the first is verified.
        assert await catch_up_slowdown(node, start_s) < 1.5
        assert node.contact.reputation.last_problem(liar.contact.local).startswith("hash")
        assert source_count(node) >= 3
        assert bool(torch.isfinite(live_weights_of(node)).all())
        assert await merges_until_contributing(node) <= 2

    run_after_merges(main)
