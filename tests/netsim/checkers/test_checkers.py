"""The checkers stay silent under tolerated faults, and each one detects the violation that it is meant for.

These tests corrupt a running world directly. ``tests/sim`` plants bugs in the node's code.
"""

from functools import partial

import msgspec
import pytest
import torch
import trio

from gossamer.gossip.blobs.manifests import FOLDER as BLOBS
from gossamer.netsim.checkers import task_census
from gossamer.netsim.checkers.disks import LAG_S_MAX
from gossamer.netsim.checkers.swarm import COMMIT_S, OFF_S
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.queries import head_of, height_of, live_weights_of
from gossamer.netsim.world.world import World
from gossamer.node.node import STOP_TIMEOUT_S
from gossamer.node.state.checkpoints import FOLDER as CHECKPOINTS
from gossamer.node.state.persistent_state import PATH as NODE_STATE
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec, PhaseSpec, ScheduleSpec
from tests.netsim import checked_world
from tests.netsim.checked_world import EXCHANGING, LONG_STEP_S, Script, caught, merging_every, with_merge

simulate = partial(checked_world.simulate, step_s=LONG_STEP_S)

OFTEN = msgspec.structs.replace(
    EXCHANGING, schedule=ScheduleSpec(preset="custom", phases=(PhaseSpec(until=1.0, merges=300),))
)
"""A merge every ten seconds."""
BY_UPDATES = msgspec.structs.replace(OFTEN, init="shared", outer=NesterovSpec(wire="e3m0"))
"""Like OFTEN, with shared initial weights and 4-bit pseudo-gradients."""
STREAMED = msgspec.structs.replace(OFTEN, outer=NesterovSpec(wire="int8", streaming=True))
"""The first merge averages weights, and each later one updates a single fragment."""


def other_machines(world: World, besides: int) -> list[int]:
    return [machine.number for machine in world.machines if machine.number != besides][:3]


async def restart(world: World, number: int) -> None:
    await world.machines[number].ended.wait()
    await world.switch_on(number, bootstrap=other_machines(world, number)).wait()


# --- tolerated faults ---------------------------------------------------------------------------------------------


async def no_faults(world: World) -> None:
    await world.start_all()
    await trio.sleep(130)
    world.core = (0, 1, 2, 3)
    await trio.sleep(60)


async def crashes_and_restarts(world: World) -> None:
    await world.start_all()
    await trio.sleep(35)
    world.kill(1)
    world.power_cut(2)
    await trio.sleep(10)
    await restart(world, 1)
    await restart(world, 2)
    await trio.sleep(20)
    await world.leave(3)
    world.machines[3].disk.power_cut()
    await restart(world, 3)
    await trio.sleep(30)


async def bit_rot(world: World) -> None:
    """Corrupt every kind of file while its machine is off."""
    await world.start_all()
    await trio.sleep(45)
    for number, folder in enumerate(("", CHECKPOINTS, "merges", BLOBS)):
        disk = world.machines[number].disk
        world.kill(number)
        for path in disk.files_in(folder):
            if folder != CHECKPOINTS or path == max(disk.files_in(folder)):
                disk.flip_bit(path, len(await disk.read(path)) // 2)
        await restart(world, number)
        await trio.sleep(15)
    await trio.sleep(30)


async def a_long_partition(world: World) -> None:
    """Each side counts the other as absent, both commit, and one branch wins."""
    await world.start_all()
    await trio.sleep(35)
    world.fault_free_since_s = None
    left, right = ([machine.peer for machine in world.machines[half::2]] for half in range(2))
    world.network.cut(left, right)
    await trio.sleep(90)
    heads = {head_of(machine.node) for machine in world.machines if machine.node is not None}
    assert len(heads) == 2
    world.network.heal()
    world.fault_free_since_s = trio.current_time()
    await trio.sleep(60)
    world.core = (0, 1, 2, 3)
    await trio.sleep(30)


async def a_full_disk(world: World) -> None:
    await world.start_all()
    await trio.sleep(30)
    world.fault_free_since_s = None
    world.machines[1].disk.capacity_bytes = 0
    await trio.sleep(40)
    world.kill(1)
    world.machines[1].disk.capacity_bytes = 1 << 30
    await restart(world, 1)
    await trio.sleep(40)


async def asked_to_stop_again(world: World) -> None:
    """A node that cannot write a checkpoint in time gives up, even if it is asked to stop again."""
    await world.start_all()
    await trio.sleep(45)
    world.machines[1].compute.suspend()
    world.stop(1)
    await trio.sleep(STOP_TIMEOUT_S / 2)
    await world.leave(1)


OTHER_KINDS = {"weights": OFTEN, "updates": BY_UPDATES, "streamed": STREAMED}
SCRIPTS = (no_faults, crashes_and_restarts, bit_rot, a_long_partition, a_full_disk, asked_to_stop_again)


@pytest.mark.parametrize("script", SCRIPTS)
def test_checkers_are_silent_under_tolerated_faults(script: Script) -> None:
    assert simulate(script, spec=merging_every(10, step_s=LONG_STEP_S)) == []


@pytest.mark.parametrize(
    ("script", "spec"),
    [
        pytest.param(
            script,
            spec,
            marks=() if place == number + 1 else pytest.mark.slow,
            id=f"{script.__name__}-{kind}",
        )
        for place, script in enumerate(SCRIPTS)
        for number, (kind, spec) in enumerate(OTHER_KINDS.items())
    ],
)
def test_checkers_are_silent_with_other_methods(script: Script, spec: RunSpec) -> None:
    """Each kind of merge runs with one script. The other combinations are marked ``slow``."""
    assert simulate(script, spec=spec) == []


def test_shared_init_sends_pseudo_gradients_from_the_first_merge() -> None:
    by_update: dict[int, bool] = {}

    async def script(world: World) -> None:
        node = (await world.start_all())[0]
        for _ in range(45):
            await trio.sleep(1)
            if committed := node.mode.merger.head_record:
                by_update[committed.record.height] = bool(committed.record.updates)

    for spec, first in ((BY_UPDATES, True), (STREAMED, False)):
        by_update.clear()
        assert simulate(script, machines=2, spec=spec) == []
        assert [by_update[height] for height in (1, 2, 3)] == [first, True, True]


# --- violations ---------------------------------------------------------------------------------------------------


async def weights_overwritten(world: World) -> None:
    node = (await world.start_all())[1]
    await trio.sleep(5)
    node.mode.trainer.learner._live[3] = float("nan")  # type: ignore[attr-defined]
    await trio.sleep(20)


async def global_weights_overwritten(world: World) -> None:
    node = (await world.start_all())[1]
    await trio.sleep(45)
    assert node.mode.merge_host.state is not None
    node.mode.merge_host.state.partition(0).global_weights[3] += 1.0
    await trio.sleep(1)


async def blob_overwritten(world: World) -> None:
    await world.start_all()
    await trio.sleep(45)
    disk = world.machines[1].disk
    await disk.write_atomic(next(iter(disk.files_in(BLOBS))), b"something else")


async def checkpoints_lost(world: World) -> None:
    await world.start_all()
    await trio.sleep(45)
    disk = world.machines[1].disk
    for path in disk.files_in(CHECKPOINTS):
        await disk.delete(path)
    world.kill(1)


async def no_checkpoint_taken(world: World) -> None:
    node = (await world.start_all())[1]
    node.mode.checkpointer.take = trio.lowlevel.checkpoint  # type: ignore[method-assign]
    await trio.sleep(LAG_S_MAX + 15)


async def no_checkpoint_at_the_end(world: World) -> None:
    node = (await world.start_all())[1]
    await trio.sleep(45)
    node.mode.persist = trio.lowlevel.checkpoint  # type: ignore[method-assign]
    await world.leave(1)


async def state_restored_from_a_backup(world: World) -> None:
    await world.start_all()
    await restore_state(world, 1)


async def restore_state(world: World, number: int) -> None:
    disk = world.machines[number].disk
    backup = await disk.read(NODE_STATE)
    world.kill(number)
    await restart(world, number)
    world.kill(number)
    await disk.write_atomic(NODE_STATE, backup)
    await restart(world, number)


async def state_restored_after_bit_rot(world: World) -> None:
    """An earlier flipped bit does not excuse a later violation."""
    await world.start_all()
    await trio.sleep(5)
    world.kill(1)
    world.machines[1].disk.flip_bit(NODE_STATE, 20)
    await restart(world, 1)
    await restore_state(world, 1)


async def chain_lost(world: World) -> None:
    await world.start_all()
    await trio.sleep(45)
    disk = world.machines[1].disk
    world.kill(1)
    for path in disk.files_in("merges/records"):
        await disk.delete(path)
    await restart(world, 1)
    await trio.sleep(1)


async def step_back(world: World) -> None:
    node = (await world.start_all())[1]
    await trio.sleep(20)
    node.mode.trainer.learner.step -= 20
    await trio.sleep(5)


async def members_forgotten(world: World) -> None:
    nodes = await world.start_all()
    nodes[1].contact.members.record_heartbeat = lambda *_, sent_s: None  # type: ignore[method-assign]
    await trio.sleep(130)


async def dead_member_considered_alive(world: World) -> None:
    nodes = await world.start_all()
    await trio.sleep(20)
    nodes[1].contact.members.alive = lambda now_s: [nodes[0].contact.local]  # type: ignore[method-assign]
    world.kill(0)
    await trio.sleep(OFF_S + 10)


async def honest_peer_banned(world: World) -> None:
    nodes = await world.start_all()
    await trio.sleep(5)
    for _ in range(30):
        nodes[1].contact.reputation.penalize(nodes[0].contact.local, "stall")
    await trio.sleep(1)


async def honest_peer_blamed(world: World) -> None:
    nodes = await world.start_all()
    await trio.sleep(5)
    nodes[1].contact.reputation.penalize(nodes[0].contact.local, "hash", "a chunk")
    nodes[1].contact.reputation.penalize(nodes[0].contact.local, "not-held")
    await trio.sleep(10)


async def task_outlives_process(world: World) -> None:
    nodes = await world.start_all()

    async def linger() -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(20)

    await trio.sleep(1)
    nodes[1].mode.merger._nursery.start_soon(linger)
    await trio.sleep(1)
    world.kill(1)
    await trio.sleep(15)


async def merges_never_proposed(world: World) -> None:
    for node in await world.start_all():
        node.mode.merger._turns._propose = trio.sleep_forever  # type: ignore[method-assign]
    await trio.sleep(60 + COMMIT_S + 40)


async def merges_never_due(world: World) -> None:
    for node in await world.start_all():
        node.mode.merger.due = lambda point: None  # type: ignore[method-assign]
    await trio.sleep(60 + COMMIT_S + 40)


async def core_never_agrees(world: World) -> None:
    nodes = await world.start_all()
    await trio.sleep(15)
    nodes[1].mode.merge_chain().head = b"x" * 32
    world.core = (0, 1)
    await trio.sleep(1)


@pytest.mark.parametrize(
    ("script", "checker"),
    [
        (weights_overwritten, "finite"),
        (global_weights_overwritten, "equal-bits"),
        (blob_overwritten, "hashes"),
        (checkpoints_lost, "checkpoints"),
        (no_checkpoint_taken, "checkpoints"),
        (no_checkpoint_at_the_end, "checkpoints"),
        (state_restored_from_a_backup, "monotonic"),
        (state_restored_after_bit_rot, "monotonic"),
        (chain_lost, "monotonic"),
        (step_back, "monotonic"),
        (members_forgotten, "membership"),
        (dead_member_considered_alive, "membership"),
        (honest_peer_banned, "honest-not-banned"),
        (honest_peer_blamed, "honest-not-banned"),
        (task_outlives_process, "leaks"),
        (merges_never_proposed, "progress"),
        (merges_never_due, "progress"),
        (core_never_agrees, "agreement-at-the-end"),
    ],
)
def test_each_checker_detects_its_violation(script: Script, checker: str) -> None:
    assert checker in caught(simulate(script, machines=2, spec=OFTEN))


@pytest.mark.parametrize(
    ("healing_s_max", "ending", "checkers"),
    [(COMMIT_S + 20, "merge", {"progress"}), (900, "merge", set()), (900, "fault", {"progress"})],
)
def test_a_late_merge_is_tolerated_only_if_it_comes_within_the_healing_time(
    healing_s_max: float, ending: str, checkers: set[str]
) -> None:
    async def script(world: World) -> None:
        await merges_never_due(world)
        if ending == "fault":
            world.fault_free_since_s = None
            await trio.sleep(10)
        for machine in world.machines:
            del machine.node.mode.merger.due
        await trio.sleep(20)

    assert caught(simulate(script, machines=2, spec=OFTEN, healing_s_max=healing_s_max)) == checkers


def test_byzantine_machines_are_not_checked() -> None:
    async def script(world: World) -> None:
        world.machines[3].corrupt = lambda node: None
        nodes = await world.start_all()
        await trio.sleep(20)
        nodes[3].mode.trainer.learner.step -= 20
        nodes[3].contact.reputation.penalize(nodes[2].contact.local, "hash")
        nodes[2].contact.reputation.penalize(nodes[3].contact.local, "hash")
        await trio.sleep(20)

    assert simulate(script, spec=OFTEN) == []


def test_irrefutable_wrong_sum_is_not_a_failure() -> None:
    """A wrong sum is accepted if each partition has one owner, and is refuted if it has two."""

    async def script(world: World) -> None:
        world.machines[3].corrupt = ATTACKERS["wrong-sums"].corrupt
        await world.start_all()
        await trio.sleep(45)
        heights.update(height_of(m.node) for m in world.machines[:3] if m.node is not None)

    for replicas in (1, 2):
        heights: set[int] = set()
        assert simulate(script, spec=with_merge(OFTEN, replicas=replicas)) == []
        assert min(heights) > 1


def test_checkers_do_not_change_the_simulation() -> None:
    ends = []

    async def script(world: World) -> None:
        await crashes_and_restarts(world)
        weights = torch.cat([live_weights_of(m.node) for m in world.machines if m.node is not None])
        ends.append((weights.numpy().tobytes(), world.network.deliveries, trio.current_time()))

    simulate(script, spec=OFTEN)
    simulate(script, spec=OFTEN, checked=False)
    assert ends[0] == ends[1]


async def test_tasks_that_outlive_a_world_are_counted() -> None:
    failures: list[tuple[str, str, int | None]] = []
    async with trio.open_nursery() as nursery:
        with task_census(lambda *failure: failures.append(failure)):
            pass
        assert failures == []
        with task_census(lambda *failure: failures.append(failure)):
            nursery.start_soon(trio.sleep_forever)
        nursery.cancel_scope.cancel()
    assert failures == [("leaks", "1 tasks outlive the world", None)]
