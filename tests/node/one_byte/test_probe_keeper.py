"""A node's logs and weights stay consistent across interruptions and restarts."""

import random
import threading
from typing import Any

import pytest
import trio

from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.membership.messages import Certificate, ProbeSnapshot
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.probes import batches as record_batches
from gossamer.gossip.probes.archive import OWN
from gossamer.gossip.probes.author import ProbeAuthor
from gossamer.gossip.probes.batches import LogRules, ProbeBatch, make_batch
from gossamer.gossip.probes.logs import WAITING_PER_LOG_MAX
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.node.compute import Compute, ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.one_byte.applied_probes import AppliedProbes
from gossamer.node.one_byte.probe_keeper import ProbeKeeper
from gossamer.node.one_byte.snapshots import CertifiedSnapshot
from gossamer.node.runtime import Runtime
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.training.one_byte.synthetic_learner import synthetic_learner

SPEC = parse_run_spec('name = "kept"\ninit = "shared"\n[one_byte]\nstep_size = 1e-3\n')
RUN = run_id(SPEC)
RULES = LogRules(probes_max=4, allowance=1000, reach=40)
OWNER, *AUTHORS = [StubSigner(machine_peer(1, number), world_key(1)) for number in range(4)]


def keeper(disk: SimDisk, compute: Compute | None = None) -> ProbeKeeper:
    runtime = Runtime(
        transport=None,  # type: ignore[arg-type]
        disk=disk,
        compute=compute or SimCompute(),
        signer=OWNER,
        rng=random.Random(1),
        wall_time_s=lambda: 0.0,
        costs=Costs(copy_s=1.0),
    )
    learner = synthetic_learner(SPEC, RUN, OWNER.peer)
    return ProbeKeeper(
        runtime,
        run=RUN,
        rules=RULES,
        learner=learner,
        checkpoints=Checkpoints(disk),
        checkpoint_interval_s=lambda: 0.0,
        changed=lambda: None,
    )


async def restarted(disk: SimDisk, compute: Compute | None = None) -> ProbeKeeper:
    again = keeper(disk, compute)
    store = BlobStore(disk, quota_bytes=1 << 20)
    await store.load()
    await again.load(store)
    return again


def write(node: ProbeKeeper, batches: int, authors: list[StubSigner] = AUTHORS) -> None:
    """Have the authors take turns to add ``batches`` batches each."""
    for number in range(batches):
        for author in authors:
            last = next((b for b in reversed(list(node.logs.batches())) if b.author == author.peer), None)
            clock = max(node.logs.probes, last.clock if last is not None else 0)
            node.logs.offer(make_batch(RUN, author, last, 1, clock, bytes([64 + number % 60, 3, 100, 200])))


def is_consistent(node: ProbeKeeper) -> bool:
    fresh = AppliedProbes(synthetic_learner(SPEC, RUN, "fresh"))
    fresh.apply(list(node.logs.counting()), [])
    return node.learner.digest() == fresh.learner.digest() and node.applied.probes == node.logs.probes


async def test_restart_after_a_fork_undid_several_batches(autojump_clock: object) -> None:
    disk = SimDisk()
    node = keeper(disk)
    write(node, 6)
    await node.apply_changes()
    await node.save()
    third = [batch for batch in node.logs.batches() if batch.author == AUTHORS[0].peer][2]
    node.logs.offer(make_batch(RUN, AUTHORS[0], third, 1, third.clock, b"\1"))
    write(node, 1, AUTHORS[1:])
    await node.apply_changes()
    assert is_consistent(node)
    await node.save()
    assert is_consistent(await restarted(disk))


async def test_cancellation_while_applying_loses_no_batch(autojump_clock: object) -> None:
    disk = SimDisk()
    node = keeper(disk)
    write(node, 5)
    with trio.move_on_after(3.5):  # Each takes a second.
        await node.apply_changes()
    assert node.applied.probes == 12
    write(node, 1)
    await node.apply_changes()
    assert is_consistent(node)
    await node.save()
    assert is_consistent(await restarted(disk))


async def test_archive_read_log_by_log_counts_the_same_batches(autojump_clock: object) -> None:
    """The first log reaches clocks that need the probes of the other logs."""
    disk = SimDisk()
    node = keeper(disk)
    write(node, 2 * WAITING_PER_LOG_MAX)
    await node.apply_changes()
    assert (await node.verify()).counts_alike
    node.learner.step = 500  # type: ignore[misc]
    await node.save()
    again = await restarted(disk)
    assert again.logs.digest() == node.logs.digest()
    assert again.learner.step == 500
    assert is_consistent(again)


async def test_lost_snapshot_state_falls_back_to_the_held_batches(
    autojump_clock: object,
) -> None:
    disk = SimDisk()
    node = keeper(disk)
    write(node, 2, AUTHORS[:2])
    await node.apply_changes()
    settlement = node.settlement()
    assert await node.settle(settlement)
    ref = BlobRef(root=bytes(32), size=1)
    snapshot = ProbeSnapshot(probes=node.probes, settlement=ref, state=ref)
    assert await node.prune(CertifiedSnapshot(snapshot, settlement, Certificate(votes=[])))
    write(node, 2, AUTHORS[2:])
    await node.apply_changes()
    await node.save()
    for path, _ in await disk.list("checkpoints"):
        await disk.delete(path)
    again = await restarted(disk)
    assert again.logs.probes == 8
    assert is_consistent(again)


async def test_crash_right_after_adopting_a_snapshot_keeps_the_step_count(autojump_clock: object) -> None:
    """The latest probes are in no batch yet, so the last checkpoint predates the snapshot."""
    disk = SimDisk()
    node = keeper(disk)
    write(node, 2)
    await node.apply_changes()
    node.learner.step = 500  # type: ignore[misc]
    await node.save()
    others = keeper(SimDisk())
    write(others, 4)
    await others.apply_changes()
    settlement = others.settlement()
    state = await others.state_of(settlement)
    assert state is not None
    store = BlobStore(disk, quota_bytes=1 << 20)
    ref = await store.put(state, owner="snapshot", sync=True)
    await node.take_step(bytes(16), 0, node.probes, cost_s=1.0)
    await node.begin_from(settlement, state)
    snapshot = ProbeSnapshot(probes=node.probes, settlement=ref, state=ref)
    assert await node.prune(CertifiedSnapshot(snapshot, settlement, Certificate(votes=[])))
    again = await restarted(disk)
    assert await again.state_of(settlement) == state
    assert again.learner.step == 500


def author_of(node: ProbeKeeper, seed: int = 0) -> ProbeAuthor:
    return ProbeAuthor(
        run=RUN, signer=OWNER, logs=node.logs, archive=node.archive, rules=RULES, rng=random.Random(seed)
    )


async def write_own(node: ProbeKeeper, author: ProbeAuthor, batches: int) -> None:
    for _ in range(batches):
        author.add(b"\1\2\3\4", author.clock)
        node.logs.offer(await author.seal())


async def certify(node: ProbeKeeper, store: BlobStore, ahead: int = 0) -> None:
    """Certify and prune all counted batches. ``ahead`` more batches are written during the vote."""
    settlement = node.settlement()
    state = await node.state_of(settlement)
    assert state is not None
    ref = await store.put(state, owner="snapshot", sync=True)
    snapshot = ProbeSnapshot(probes=node.probes, settlement=ref, state=ref)
    await write_own(node, author_of(node), ahead)
    await node.apply_changes()
    assert await node.settle(settlement)
    assert await node.prune(CertifiedSnapshot(snapshot, settlement, Certificate(votes=[])))


@pytest.mark.parametrize("ahead", [0, 2])
async def test_archived_own_batches_are_not_rewritten(autojump_clock: object, ahead: int) -> None:
    """The file of own batches is rewritten for every batch, so it must not grow across snapshots or restarts."""
    disk = SimDisk()
    store = BlobStore(disk, quota_bytes=1 << 20)
    await write_own(node := await restarted(disk), author_of(node), 1)
    least = len(await disk.read(OWN))
    for _ in range(3):
        await write_own(node, author_of(node), 4)
        await certify(node, store, ahead)
        assert len(await disk.read(OWN)) < least, "a segment holds all, or the snapshot does"
        await write_own(node, author_of(node), 1)
        assert len(await disk.read(OWN)) <= least
        node = await restarted(disk)
        await node.save()
        assert len(await disk.read(OWN)) < least
    assert node.logs.probes == 4 * (1 + 3 * (4 + ahead + 1))


async def test_power_cut_at_any_moment_loses_no_own_batch(autojump_clock: object) -> None:
    """This holds during archiving and pruning too. A node that lost a published batch would have to start a new log."""
    reference = SimDisk()
    await run_until_power_cut(reference, 0, "on_effect")
    assert reference.operations > 40
    for number in range(1, reference.operations + 1):
        for moment in ("on_operation", "on_effect"):
            disk = SimDisk(rng=random.Random(number))
            log, made = await run_until_power_cut(disk, number, moment)
            again = await restarted(disk)
            assert again.logs.probes >= 4 * made
            assert author_of(again, seed=1).log == log or not made


async def run_until_power_cut(disk: SimDisk, number: int, moment: str) -> tuple[bytes, int]:
    """Write, archive and settle concurrently until the power fails at disk operation ``number``.

    Returns this node's log name and the number of its batches that peers may have seen.
    """
    disk.operation_s = 0.4
    node = keeper(disk)
    author, store = author_of(node), BlobStore(disk, quota_bytes=1 << 20)
    made = 0

    def cut(operation: int, *_: str) -> None:
        if operation == number:
            disk.power_cut()
            nursery.cancel_scope.cancel()

    async def learn() -> None:
        nonlocal made
        for _ in range(8):
            await write_own(node, author, 1)
            made += 1
            await trio.sleep(1.7)  # Applying one takes a second.

    setattr(disk, moment, cut)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(learn)
        for _ in range(2):
            await trio.sleep(1)
            await node.apply_changes()
            await node.save()
            await certify(node, store)
    disk.on_operation = disk.on_effect = None
    return author.log, made


async def test_stored_batches_are_verified_off_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Verifying 100,000 signatures takes a minute, and peers disconnect a node that is silent for twelve seconds."""
    checked_in: set[str] = set()

    def check(*arguments: Any) -> ProbeBatch:
        checked_in.add(threading.current_thread().name)
        return record_batches.check_batch(*arguments)

    disk = SimDisk()
    node = keeper(disk, ThreadCompute())
    write(node, 3)
    await node.apply_changes()
    await node.save()
    monkeypatch.setattr("gossamer.gossip.probes.logs.check_batch", check)
    again = await restarted(disk, ThreadCompute())
    assert (await again.verify()).counts_alike
    assert checked_in == {"side"}


async def test_batches_are_archived_while_the_write_budget_delays_a_checkpoint(
    autojump_clock: object,
) -> None:
    disk = SimDisk()
    node = keeper(disk)
    node._checkpoint_interval_s = lambda: 3600.0
    for _ in range(3):
        write(node, 2)
        await node.apply_changes()
        await node.hash_and_save()
        await trio.sleep(60)
    assert len(disk.files_in("checkpoints")) == 1
    again = await restarted(disk)
    await again.apply_changes()
    assert again.learner.digest() == node.learner.digest()
    await node.save()
    assert len(disk.files_in("checkpoints")) == 2
