"""Members with slow steps or slow links take part in the swarm normally and keep their progress."""

import dataclasses

import pytest
import trio
from blake3 import blake3

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs import manifests, store
from gossamer.netsim.learners.quadratic import QuadraticProblem
from gossamer.netsim.world.world import World
from gossamer.node.costs import Costs
from gossamer.node.node import rate_limiter_for
from gossamer.node.state.checkpoints import FOLDER
from tests.gossip.merge.waiting import wait_adopted
from tests.netsim import checked_world
from tests.netsim.checked_world import SPEC, simulate
from tests.netsim.plain_specs import plain_spec

BY_UPDATES = """
name = "slow"
init = "shared"
[train]
steps = {steps}
[exchange]
every_steps = {every}
[schedule]
preset = "every"
[outer]
kind = "nesterov"
"""
STEP_S = 14.0


def test_merges_wait_for_slow_steps() -> None:
    async def script(world: World) -> None:
        for number, machine in enumerate(world.machines):
            machine.costs = Costs(step_s=STEP_S * (1 + 0.05 * number))
        nodes = await world.start_all()
        with trio.fail_after(100 * STEP_S):
            for node in nodes:
                await node.mode.wait_finished()
        chain = nodes[0].mode.merge_chain()
        record = chain.head_record
        while record is not None:
            assert len(record.record.contributors) == len(nodes), f"merge {record.record.height}"
            record = chain.get(record.record.parent)

    spec = plain_spec(BY_UPDATES.format(steps=30, every=10))
    assert simulate(script, machines=3, spec=spec, checked=False) == []


def test_node_with_slow_steps_checkpoints_its_last_step_on_stop() -> None:
    async def script(world: World) -> None:
        for machine in world.machines:
            machine.costs = Costs(step_s=STEP_S)
        nodes = await world.start_all()
        await trio.sleep(20.3 * STEP_S)
        assert all(node.checkpoints.step > 10 for node in nodes), "slow steps must not delay checkpoints"
        for number, node in enumerate(nodes):
            await world.leave(number)
            assert node.checkpoints.step == node.step

    assert simulate(script, machines=2, spec=SPEC, checked=False) == []


def test_newcomer_joins_over_a_slow_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """Downloading the weights takes longer than the merge transfer timeout, and merges continue meanwhile."""
    dimension, transfer_s_max, takes_s = 1 << 18, 40.0, 60.0
    monkeypatch.setattr(manifests, "CHUNK_BYTES", 1 << 14)
    monkeypatch.setattr("gossamer.gossip.blobs.download.CHUNK_BYTES", 1 << 14)
    monkeypatch.setattr(store, "CHUNK_BYTES", 1 << 14)
    limits = dataclasses.replace(DEFAULT_LIMITS, merge_transfer_timeout_s=transfer_s_max)
    monkeypatch.setattr(checked_world, "DEFAULT_LIMITS", limits)

    async def script(world: World) -> None:
        for machine in world.machines:
            machine.costs = Costs(step_s=10.0)
        await world.start(0)
        await world.start(1, bootstrap=0)
        await trio.sleep(300)
        newcomer = await world.start(2, bootstrap=0)
        fetch, limiter = newcomer.fetcher.fetch_blob, rate_limiter_for(int(8 * dimension / takes_s))

        async def slowly(ref, holders, *, timeout_s):
            return await fetch(
                ref, holders, timeout_s=timeout_s, limiter=limiter if ref.size > 100_000 else None
            )

        monkeypatch.setattr(newcomer.fetcher, "fetch_blob", slowly)
        with trio.fail_after(2 * takes_s):
            await wait_adopted(newcomer.mode.merger, 1)

    spec = plain_spec(BY_UPDATES.format(steps=300, every=3))
    assert (
        simulate(script, machines=3, spec=spec, checked=False, problem=QuadraticProblem(dimension=dimension))
        == []
    )


def test_unusable_checkpoint_is_skipped() -> None:
    async def script(world: World) -> None:
        await world.start_all()
        await trio.sleep(60)
        await world.leave(1)
        disk = world.machines[1].disk
        saved_step = max(int(path.split("-")[1]) for path, _ in await disk.list(FOLDER))
        data = b"of another version"
        await disk.write_atomic(f"{FOLDER}/{99:012d}-900-{blake3(data).hexdigest()}.safetensors", data)
        node = await world.start(1, bootstrap=0)
        await trio.sleep(5)
        assert node.step >= saved_step

    assert simulate(script, machines=2, spec=SPEC, checked=False) == []
