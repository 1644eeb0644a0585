"""The probe archive retains every own batch that a peer may have seen, and other batches on a best-effort basis."""

import random

import pytest

from gossamer.gossip.probes.archive import OWN, SEGMENTS_SMALL_MAX, ProbeArchive
from gossamer.gossip.probes.author import ProbeAuthor
from gossamer.gossip.probes.batches import LogRules, make_batch
from gossamer.gossip.probes.logs import ProbeLogs
from gossamer.netsim.world.disk import SimDisk
from tests.gossip.merge.world import CheapSigner, peer_named

RUN = bytes(32)
RULES = LogRules(probes_max=4, allowance=1000)
SIGNER = CheapSigner(peer_named(1))


async def loaded(disk: SimDisk, seed: int = 0) -> tuple[ProbeArchive, ProbeLogs, ProbeAuthor]:
    """Start a node on ``disk``, and return its archive, logs and author."""
    archive = ProbeArchive(disk)
    logs = ProbeLogs(run=RUN, signer=SIGNER, rules=RULES)
    logs.restore(await archive.load())
    author = ProbeAuthor(
        run=RUN, signer=SIGNER, logs=logs, archive=archive, rules=RULES, rng=random.Random(seed)
    )
    return archive, logs, author


async def write(logs: ProbeLogs, author: ProbeAuthor, probes: bytes = b"\1\2") -> None:
    author.add(probes, author.clock)
    logs.offer(await author.seal())


def held_batches(logs: ProbeLogs) -> list[bytes]:
    return [batch.packed for batch in logs.batches()]


async def test_author_continues_its_log_after_a_restart(autojump_clock: object) -> None:
    disk = SimDisk()
    _, logs, author = await loaded(disk)
    for _ in range(3):
        await write(logs, author)
    disk.power_cut()
    _, again, successor = await loaded(disk, seed=1)
    assert held_batches(again) == held_batches(logs)
    assert successor.log == author.log
    assert successor.next == 6
    await write(again, successor)
    assert again.head(author.log).number == 4


async def test_unsealed_probes_are_lost_in_a_power_cut(autojump_clock: object) -> None:
    disk = SimDisk()
    _, logs, author = await loaded(disk)
    await write(logs, author)
    author.add(b"\7", author.clock)
    disk.power_cut()
    _, again, _ = await loaded(disk)
    assert again.probes == 2


async def test_archived_batches_are_stored_once(autojump_clock: object) -> None:
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    await write(logs, author)
    await archive.store(held_batches(logs))
    await write(logs, author)
    own = len(await disk.read(OWN))
    disk.power_cut()
    archive, again, _ = await loaded(disk)
    assert held_batches(again) == held_batches(logs)
    await archive.store(held_batches(again)[1:])
    assert len(await disk.read(OWN)) < own


async def test_duplicates_in_the_file_of_own_batches_are_read_once_and_pruned(
    autojump_clock: object,
) -> None:
    """A crash between archiving batches and pruning that file leaves them in both places."""
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    for _ in range(20):
        await write(logs, author)
    left = await disk.read(OWN)
    await archive.store(held_batches(logs))
    await disk.write_atomic(OWN, left)
    assert await ProbeArchive(disk).load() == held_batches(logs)
    _, again, successor = await loaded(disk)
    assert successor.log == author.log
    await write(again, successor)
    assert len(await disk.read(OWN)) < len(left) // 4
    disk.power_cut()
    assert await ProbeArchive(disk).load() == held_batches(again)


async def test_corrupt_own_file_starts_a_new_log(autojump_clock: object) -> None:
    disk = SimDisk()
    _, logs, author = await loaded(disk)
    await write(logs, author)
    data = bytearray(await disk.read(OWN))
    data[len(data) // 2] ^= 1
    await disk.write_atomic(OWN, bytes(data))
    _, again, successor = await loaded(disk, seed=1)
    assert held_batches(again) == []
    assert successor.log != author.log


async def test_corrupt_segment_loses_only_that_segment(autojump_clock: object) -> None:
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    for _ in range(2):
        await write(logs, author)
        await archive.store(held_batches(logs)[-1:])
    path = next(path for path, _ in await disk.list("records") if path != OWN)
    data = bytearray(await disk.read(path))
    data[-1] ^= 1
    await disk.write_atomic(path, bytes(data))
    assert len(await ProbeArchive(disk).load()) == 1


@pytest.mark.parametrize("damaged", [0, 1, 2])
async def test_author_that_lost_part_of_its_log_starts_a_new_one(
    autojump_clock: object, damaged: int
) -> None:
    """Continuing from the surviving part would make an honest author sign a fork."""
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    for _ in range(3):
        await write(logs, author)
        await archive.store(held_batches(logs)[-1:])
    path = [path for path, _ in await disk.list("records") if path != OWN][damaged]
    data = bytearray(await disk.read(path))
    data[-1] ^= 1
    await disk.write_atomic(path, bytes(data))
    _, again, successor = await loaded(disk, seed=1)
    await write(again, successor, b"\7")
    for packed in held_batches(again):
        logs.offer(packed)
    assert not any(head.forked for head in logs.heads())
    assert successor.log != author.log


async def test_small_segments_are_compacted(autojump_clock: object) -> None:
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    for _ in range(3 * SEGMENTS_SMALL_MAX):
        await write(logs, author)
        await archive.store(held_batches(logs)[-1:])
    assert len(await disk.list("records")) <= SEGMENTS_SMALL_MAX + 2
    _, again, _ = await loaded(disk)
    assert held_batches(again) == held_batches(logs)


async def test_compacted_segments_load_in_any_order(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large segment stays in place, while the small ones before and after it are merged."""
    monkeypatch.setattr("gossamer.gossip.probes.archive.SEGMENT_BYTES_MAX", 4 * 1500)
    disk = SimDisk()
    archive, logs, author = await loaded(disk)
    for number in range(SEGMENTS_SMALL_MAX + 2):
        batches = 12 if number == 3 else 1
        for _ in range(batches):
            await write(logs, author)
        await archive.store(held_batches(logs)[-batches:])
    assert len(await disk.list("records")) == 3, "the own file, the large segment and the compacted one"
    _, again, successor = await loaded(disk)
    assert held_batches(again) == held_batches(logs)
    assert successor.log == author.log


async def test_full_disk_leaves_the_batch_unsealed(autojump_clock: object) -> None:
    disk = SimDisk(capacity_bytes=600)
    _, logs, author = await loaded(disk)
    await write(logs, author)
    author.add(b"\1" * 4, author.clock)
    with pytest.raises(OSError, match="space"):
        await author.seal()
    assert author.unsealed == 4
    disk.capacity_bytes = 1 << 20
    logs.offer(await author.seal())
    assert logs.probes == 6


async def test_capacity_is_limited_by_batch_size_and_log_share(autojump_clock: object) -> None:
    archive = ProbeArchive(SimDisk())
    rules = LogRules(probes_max=4, allowance=5, share_percent=0)
    logs = ProbeLogs(run=RUN, signer=SIGNER, rules=rules)
    author = ProbeAuthor(
        run=RUN, signer=SIGNER, logs=logs, archive=archive, rules=rules, rng=random.Random(0)
    )
    capacities = []
    for _ in range(2):
        capacities.append(author.capacity)
        author.add(b"\1" * min(3, author.capacity), author.clock)
        capacities.append(author.capacity)
        logs.offer(await author.seal())
    assert capacities == [4, 1, 2, 0]
    assert author.capacity == 0


async def test_batch_keeps_its_initial_clock(autojump_clock: object) -> None:
    """Probes that are added, or removed by a fork, while a batch is being filled affect only the next batch's clock."""
    _, logs, author = await loaded(SimDisk())
    clock = author.clock
    other = CheapSigner(peer_named(2))
    for probes in (b"\1\2\3", b"\3\2\1"):
        logs.offer(make_batch(RUN, other, None, 1, 0, probes))
        author.add(b"\7", clock)
    logs.offer(await author.seal())
    assert logs.last(author.log).clock == clock == 0


async def test_author_stranded_by_a_fork_continues_in_a_new_log(autojump_clock: object) -> None:
    """Otherwise one member could block all others forever, with a burst of probes followed by a fork."""
    archive = ProbeArchive(SimDisk())
    rules = LogRules(probes_max=4, allowance=1000, reach=10, opening_cost=5)
    logs = ProbeLogs(run=RUN, signer=SIGNER, rules=rules)
    author = ProbeAuthor(
        run=RUN, signer=SIGNER, logs=logs, archive=archive, rules=rules, rng=random.Random(0)
    )
    flooder = CheapSigner(peer_named(2))
    first = make_batch(RUN, flooder, None, 1, 0, b"\1" * 4)
    logs.offer(first)
    before = next(batch for batch in logs.batches())
    for _ in range(30):
        packed = make_batch(RUN, flooder, before, 1, 0, b"\1" * 4)
        logs.offer(packed)
        before = logs.last(before.log)
    await write(logs, author)
    assert logs.last(author.log).clock == 124
    assert not author.stranded
    logs.offer(make_batch(RUN, flooder, None, 1, 0, b"\2"))
    assert logs.probes == 0
    assert author.stranded
    assert not author.has_conflict
    author.start_new_log()
    assert not author.stranded
    await write(logs, author)
    assert logs.probes == 2
