"""What a node holds and what its weights hold stay in step, whenever it is interrupted, and in its next life."""

from __future__ import annotations

import random
import threading
from typing import Any

import pytest
import trio

from benchmarks.one_byte.synthetic_learner import sketched_learner
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.membership.messages import Certificate, RecordSnapshot
from gossamer.gossip.messages import ShardRef
from gossamer.gossip.probes import batches as record_batches
from gossamer.gossip.probes.archive import OWN
from gossamer.gossip.probes.author import RecordAuthor
from gossamer.gossip.probes.batches import Batch, LogRules, make
from gossamer.gossip.probes.logs import WAITING_PER_LOG_MAX
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.signer import StubSigner, machine_peer, world_key
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.compute import Compute, ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.one_byte.applied_probes import AppliedRecords
from gossamer.node.one_byte.probe_keeper import RecordKeeper
from gossamer.node.one_byte.snapshots import Certified
from gossamer.node.runtime import Runtime
from gossamer.training.spec.run_spec import parse_run_spec, run_id

SPEC = parse_run_spec('name = "kept"\ninit = "shared"\n[one_byte]\nstep_size = 1e-3\n')
RUN = run_id(SPEC)
RULES = LogRules(records_max=4, allowance=1000, reach=40)
OWNER, *AUTHORS = [StubSigner(machine_peer(1, number), world_key(1)) for number in range(4)]


def keeper(disk: SimDisk, compute: Compute | None = None) -> RecordKeeper:
    runtime = Runtime(
        transport=None,  # type: ignore[arg-type]
        disk=disk,
        compute=compute or SimCompute(),
        signer=OWNER,
        rng=random.Random(1),
        wall_time_s=lambda: 0.0,
        costs=Costs(copy_s=1.0),
    )
    learner = sketched_learner(SPEC, RUN, OWNER.peer)
    return RecordKeeper(
        runtime, run=RUN, rules=RULES, learner=learner, checkpoints=Checkpoints(disk), changed=lambda: None
    )


async def restarted(disk: SimDisk, compute: Compute | None = None) -> RecordKeeper:
    again = keeper(disk, compute)
    store = ShardStore(disk, quota_bytes=1 << 20)
    await store.load()
    await again.load(store)
    return again


def write(kept: RecordKeeper, batches: int, authors: list[StubSigner] = AUTHORS) -> None:
    """Each author adds so many batches to its log, in turn."""
    for number in range(batches):
        for author in authors:
            last = next((b for b in reversed(list(kept.logs.batches())) if b.author == author.peer), None)
            clock = max(kept.logs.records, last.clock if last is not None else 0)
            kept.logs.offer(make(RUN, author, last, 1, clock, bytes([64 + number % 60, 3, 100, 200])))


def holds_what_counts(kept: RecordKeeper) -> bool:
    fresh = AppliedRecords(sketched_learner(SPEC, RUN, "anybody"))
    fresh.apply(list(kept.logs.counting()), [])
    return kept.learner.digest() == fresh.learner.digest() and kept.applied.records == kept.logs.records


async def test_a_restart_after_a_fork_took_back_several_batches(autojump_clock: object) -> None:
    disk = SimDisk()
    kept = keeper(disk)
    write(kept, 6)
    await kept.apply_changes()
    await kept.save()
    third = [batch for batch in kept.logs.batches() if batch.author == AUTHORS[0].peer][2]
    kept.logs.offer(make(RUN, AUTHORS[0], third, 1, third.clock, b"\1"))
    write(kept, 1, AUTHORS[1:])
    await kept.apply_changes()
    assert holds_what_counts(kept)
    await kept.save()
    assert holds_what_counts(await restarted(disk))


async def test_a_deadline_while_changes_are_applied_loses_none(autojump_clock: object) -> None:
    disk = SimDisk()
    kept = keeper(disk)
    write(kept, 5)
    with trio.move_on_after(3.5):  # Each takes a second.
        await kept.apply_changes()
    assert kept.applied.records == 12
    write(kept, 1)
    await kept.apply_changes()
    assert holds_what_counts(kept)
    await kept.save()
    assert holds_what_counts(await restarted(disk))


async def test_what_was_held_counts_alike_when_it_is_read_log_by_log(autojump_clock: object) -> None:
    """The first log alone comes to clocks for which the records of the others are needed."""
    disk = SimDisk()
    kept = keeper(disk)
    write(kept, 2 * WAITING_PER_LOG_MAX)
    await kept.apply_changes()
    assert (await kept.verify()).counts_alike
    kept.learner.step = 500  # type: ignore[misc]
    await kept.save()
    again = await restarted(disk)
    assert again.logs.digest() == kept.logs.digest()
    assert again.learner.step == 500
    assert holds_what_counts(again)


async def test_whoever_lost_the_state_of_its_snapshot_applies_what_it_still_holds(
    autojump_clock: object,
) -> None:
    disk = SimDisk()
    kept = keeper(disk)
    write(kept, 2, AUTHORS[:2])
    await kept.apply_changes()
    settlement = kept.settlement()
    assert await kept.settle(settlement)
    ref = ShardRef(root=bytes(32), size=1)
    snapshot = RecordSnapshot(records=kept.records, settlement=ref, state=ref)
    assert await kept.forget(Certified(snapshot, settlement, Certificate(votes=[])))
    write(kept, 2, AUTHORS[2:])
    await kept.apply_changes()
    await kept.save()
    for path, _ in await disk.list("checkpoints"):
        await disk.delete(path)
    again = await restarted(disk)
    assert again.logs.records == 8
    assert holds_what_counts(again)


async def test_a_crash_just_after_a_snapshot_was_taken_over_forgets_no_steps(autojump_clock: object) -> None:
    """What is learned at that moment is in no batch yet, so the last checkpoint is of before."""
    disk = SimDisk()
    kept = keeper(disk)
    write(kept, 2)
    await kept.apply_changes()
    kept.learner.step = 500  # type: ignore[misc]
    await kept.save()
    others = keeper(SimDisk())
    write(others, 4)
    await others.apply_changes()
    settlement = others.settlement()
    state = await others.state_of(settlement)
    assert state is not None
    store = ShardStore(disk, quota_bytes=1 << 20)
    ref = await store.put(state, owner="snapshot", sync=True)
    await kept.take_step(bytes(16), 0, kept.records, cost_s=1.0)
    await kept.begin_from(settlement, state)
    snapshot = RecordSnapshot(records=kept.records, settlement=ref, state=ref)
    assert await kept.forget(Certified(snapshot, settlement, Certificate(votes=[])))
    again = await restarted(disk)
    assert await again.state_of(settlement) == state
    assert again.learner.step == 500


def author_of(kept: RecordKeeper, seed: int = 0) -> RecordAuthor:
    """Who writes the log of the node that ``kept`` belongs to."""
    return RecordAuthor(
        run=RUN, signer=OWNER, logs=kept.logs, archive=kept.archive, rules=RULES, rng=random.Random(seed)
    )


async def write_own(kept: RecordKeeper, author: RecordAuthor, batches: int) -> None:
    for _ in range(batches):
        author.add(b"\1\2\3\4", author.clock)
        kept.logs.offer(await author.seal())


async def certify(kept: RecordKeeper, store: ShardStore, ahead: int = 0) -> None:
    """Let go of all that counts, but for what comes to count while the snapshot of it is voted on."""
    settlement = kept.settlement()
    state = await kept.state_of(settlement)
    assert state is not None
    ref = await store.put(state, owner="snapshot", sync=True)
    snapshot = RecordSnapshot(records=kept.records, settlement=ref, state=ref)
    await write_own(kept, author_of(kept), ahead)
    await kept.apply_changes()
    assert await kept.settle(settlement)
    assert await kept.forget(Certified(snapshot, settlement, Certificate(votes=[])))


@pytest.mark.parametrize("ahead", [0, 2])
async def test_our_own_records_are_not_written_again_once_they_are_archived(
    autojump_clock: object, ahead: int
) -> None:
    """That file is written for every batch, so it must not grow from snapshot to snapshot, nor from life to life."""
    disk = SimDisk()
    store = ShardStore(disk, quota_bytes=1 << 20)
    await write_own(kept := await restarted(disk), author_of(kept), 1)
    least = len(await disk.read(OWN))
    for _ in range(3):
        await write_own(kept, author_of(kept), 4)
        await certify(kept, store, ahead)
        assert len(await disk.read(OWN)) < least, "a segment holds all, or the snapshot does"
        await write_own(kept, author_of(kept), 1)
        assert len(await disk.read(OWN)) <= least
        kept = await restarted(disk)
        await kept.save()
        assert len(await disk.read(OWN)) < least
    assert kept.logs.records == 4 * (1 + 3 * (4 + ahead + 1))


async def test_a_power_cut_at_any_moment_takes_none_of_our_own_records(autojump_clock: object) -> None:
    """Whatever is archived and let go of meanwhile. Who forgot a batch that others hold would put another in its place,
    and so begins another log."""
    whole = SimDisk()
    await live_until(whole, 0, "on_effect")
    assert whole.operations > 40
    for number in range(1, whole.operations + 1):
        for moment in ("on_operation", "on_effect"):
            disk = SimDisk(rng=random.Random(number))
            log, made = await live_until(disk, number, moment)
            again = await restarted(disk)
            assert again.logs.records >= 4 * made
            assert author_of(again, seed=1).log == log or not made


async def live_until(disk: SimDisk, number: int, moment: str) -> tuple[bytes, int]:
    """Write, archive and settle at once, until the power goes with that operation of the disk; returns our log, and how
    many batches of it others may have seen."""
    disk.operation_s = 0.4
    kept = keeper(disk)
    author, store = author_of(kept), ShardStore(disk, quota_bytes=1 << 20)
    made = 0

    def cut(operation: int, *_: str) -> None:
        if operation == number:
            disk.power_cut()
            nursery.cancel_scope.cancel()

    async def learn() -> None:
        nonlocal made
        for _ in range(8):
            await write_own(kept, author, 1)
            made += 1
            await trio.sleep(1.7)  # Applying one takes a second.

    setattr(disk, moment, cut)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(learn)
        for _ in range(2):
            await trio.sleep(1)
            await kept.apply_changes()
            await kept.save()
            await certify(kept, store)
    disk.on_operation = disk.on_effect = None
    return author.log, made


async def test_what_was_held_is_checked_beside_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hundred thousand signatures take a minute, and peers part with whoever is silent for twelve seconds."""
    checked_in: set[str] = set()

    def check(*arguments: Any) -> Batch:
        checked_in.add(threading.current_thread().name)
        return record_batches.check(*arguments)

    disk = SimDisk()
    kept = keeper(disk, ThreadCompute())
    write(kept, 3)
    await kept.apply_changes()
    await kept.save()
    monkeypatch.setattr("gossamer.gossip.probes.logs.check", check)
    again = await restarted(disk, ThreadCompute())
    assert (await again.verify()).counts_alike
    assert checked_in == {"side"}
