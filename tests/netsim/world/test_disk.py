"""The simulated disk: normal operation, power cuts and injected faults."""

import errno
import random
from collections import Counter

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.gossip.disk import Disk
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.state.checkpoints import Checkpoints

OLD, NEW = b"old bytes", b"the new ones"


def free_bytes(disk):
    return max(0, disk.capacity_bytes - disk.used_bytes)


def run(function, *args):
    return trio.run(function, *args, clock=SimClock())


async def contents_after_power_cut(seed: int, sync_after: str | None = None) -> bytes | None:
    """Overwrite a durable file without syncing, cut the power, and return what the file holds."""
    disk = SimDisk(rng=random.Random(seed))
    await disk.write_atomic("folder/file", OLD)
    await disk.write_atomic("folder/file", NEW, sync=False)
    if sync_after is not None:
        await disk.write_atomic(sync_after, b"x")
    disk.power_cut()
    try:
        return await disk.read("folder/file")
    except FileNotFoundError:
        return None


# --- normal operation ---------------------------------------------------------------------------------------------


async def test_basic_disk_operations() -> None:
    disk: Disk = SimDisk(capacity_bytes=100)
    await disk.write_atomic("b/2", b"22")
    await disk.write_atomic("b/1", memoryview(b"1"), sync=False)
    await disk.write_atomic("b/c/3", b"333")
    assert await disk.list("b") == [("b/1", 1), ("b/2", 2)]
    assert await disk.list("nowhere") == []
    assert await disk.read("b/1") == b"1"
    assert free_bytes(disk) == 94
    await disk.delete("b/2")
    await disk.delete("b/2")
    assert await disk.list("b") == [("b/1", 1)]
    assert free_bytes(disk) == 96
    with pytest.raises(FileNotFoundError):
        await disk.read("b/2")


async def test_replacing_a_file_needs_space_for_both_versions() -> None:
    disk = SimDisk(capacity_bytes=20)
    await disk.write_atomic("file", bytes(12))
    with pytest.raises(OSError) as raised:
        await disk.write_atomic("file", bytes(9))
    assert raised.value.errno == errno.ENOSPC
    assert await disk.read("file") == bytes(12)
    await disk.write_atomic("file", bytes(8))
    assert free_bytes(disk) == 12


async def test_a_disk_that_shrank_is_full_until_it_grows() -> None:
    disk = SimDisk(capacity_bytes=20)
    await disk.write_atomic("file", bytes(12))
    disk.capacity_bytes = 0
    assert free_bytes(disk) == 0
    with pytest.raises(OSError, match="No space"):
        await disk.write_atomic("other", b"1")
    disk.capacity_bytes = 20
    await disk.write_atomic("other", b"1")


# --- power cuts ---------------------------------------------------------------------------------------------------


def test_after_a_power_cut_an_unsynced_file_is_the_old_the_new_or_torn() -> None:
    outcomes = Counter(run(contents_after_power_cut, seed) for seed in range(300))
    assert outcomes[OLD] > 50
    assert outcomes[NEW] > 50
    for torn in outcomes.keys() - {OLD, NEW}:
        assert torn.rstrip(b"\0") == NEW[: len(torn.rstrip(b"\0"))]
        assert len(torn) < len(NEW) or (len(torn) == len(NEW) and torn.endswith(b"\0"))
    assert len(outcomes) > 10, "torn at many places"


def test_a_synced_write_makes_the_names_in_its_folder_durable_but_not_the_bytes() -> None:
    same, other = Counter(), Counter()
    for seed in range(100):
        same[run(contents_after_power_cut, seed, "folder/synced")] += 1
        other[run(contents_after_power_cut, seed, "elsewhere/synced")] += 1
    assert OLD not in same
    assert same[NEW] < 100
    assert OLD in other


async def test_synced_write_supersedes_earlier_unsynced_ones() -> None:
    disk = SimDisk(rng=random.Random(1))
    await disk.write_atomic("file", OLD, sync=False)
    await disk.write_atomic("file", NEW)
    disk.power_cut()
    assert await disk.read("file") == NEW


def test_deleted_file_may_return_unless_the_folder_was_synced() -> None:
    async def back(seed: int, synced: bool) -> bool:
        disk = SimDisk(rng=random.Random(seed))
        await disk.write_atomic("folder/file", OLD)
        await disk.delete("folder/file")
        if synced:
            await disk.write_atomic("folder/other", NEW)
        disk.power_cut()
        return ("folder/file", len(OLD)) in await disk.list("folder")

    assert {run(back, seed, False) for seed in range(20)} == {False, True}
    assert {run(back, seed, True) for seed in range(20)} == {False}


async def test_file_deleted_before_any_sync_does_not_return() -> None:
    disk = SimDisk(rng=random.Random(1))
    await disk.write_atomic("file", OLD, sync=False)
    await disk.delete("file")
    disk.power_cut()
    assert await disk.list("") == []


async def test_state_after_a_power_cut_is_durable() -> None:
    disk = SimDisk(rng=random.Random(5))
    for number in range(20):
        await disk.write_atomic(f"file-{number}", NEW, sync=False)
    disk.power_cut()
    left = [(path, await disk.read(path)) for path, _ in await disk.list("")]
    disk.power_cut()
    assert [(path, await disk.read(path)) for path, _ in await disk.list("")] == left


Step = tuple[str, str, bytes]
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["sync", "write", "delete", "cut"]),
        st.sampled_from(["a/1", "a/2", "b/1"]),
        st.binary(max_size=8),
    ),
    max_size=30,
)


@given(steps=STEPS, seed=st.integers(0, 9))
@settings(max_examples=200, deadline=None)
def test_free_space_and_contents_follow_any_history(steps: list[Step], seed: int) -> None:
    """A process sees its own writes until a power cut, and synced files survive the cut."""

    async def history() -> None:
        disk = SimDisk(capacity_bytes=1000, rng=random.Random(seed))
        seen: dict[str, bytes] = {}
        durable: dict[str, bytes] = {}
        for verb, path, data in steps:
            if verb == "delete":
                await disk.delete(path)
                seen.pop(path, None)
                durable.pop(path, None)
            elif verb == "cut":
                disk.power_cut()
                now = {p: await disk.read(p) for folder in "ab" for p, _ in await disk.list(folder)}
                assert durable.items() <= now.items()
                seen, durable = now, dict(now)
            else:
                await disk.write_atomic(path, data, sync=verb == "sync")
                seen[path] = data
                durable.pop(path, None)
                if verb == "sync":
                    durable[path] = data
            assert {p: await disk.read(p) for folder in "ab" for p, _ in await disk.list(folder)} == seen
            assert free_bytes(disk) == 1000 - sum(map(len, seen.values()))

    run(history)


# --- cancellation, slowness, errors and bit rot -------------------------------------------------------------------


async def test_cancelled_write_leaves_the_old_contents(autojump_clock: SimClock) -> None:
    disk = SimDisk()
    await disk.write_atomic("file", OLD)
    disk.operation_s = 1.0
    with trio.move_on_after(0.5):
        await disk.write_atomic("file", NEW)
    disk.operation_s = 0.0
    assert await disk.read("file") == OLD


async def test_operations_of_a_slow_disk_queue(autojump_clock: SimClock) -> None:
    disk = SimDisk()
    disk.operation_s, disk.bytes_per_s = 0.5, 100.0
    done: dict[str, float] = {}

    async def write(path: str) -> None:
        await disk.write_atomic(path, bytes(50))
        done[path] = trio.current_time()

    async with trio.open_nursery() as nursery:
        for path in "abc":
            nursery.start_soon(write, path)
    assert sorted(done.values()) == pytest.approx([1.0, 2.0, 3.0])
    await disk.read("a")
    assert trio.current_time() == pytest.approx(4.0)


async def test_flipped_bit_survives_a_power_cut() -> None:
    disk = SimDisk(rng=random.Random(1))
    assert disk.flip_random_bit(random.Random(1)) is None
    await disk.write_atomic("file", OLD)
    disk.flip_bit("file", 3)
    rotten = bytes([*OLD[:3], OLD[3] ^ 1, *OLD[4:]])
    assert await disk.read("file") == rotten
    disk.power_cut()
    assert await disk.read("file") == rotten
    flipped = disk.flip_random_bit(random.Random(1))
    assert flipped is not None
    path, byte = flipped
    now = await disk.read(path)
    assert [index for index in range(len(OLD)) if now[index] != rotten[index]] == [byte]


# --- hooks --------------------------------------------------------------------------------------------------------


async def test_inspection_shows_files_and_unsynced_paths() -> None:
    disk = SimDisk(rng=random.Random(1))
    await disk.write_atomic("folder/kept", OLD)
    await disk.write_atomic("folder/file", NEW, sync=False)
    assert disk.files_in("folder") == {"folder/file": NEW, "folder/kept": OLD}
    assert disk.files_in("nowhere") == {}
    assert disk.is_unsynced("folder/file")
    assert not disk.is_unsynced("folder/kept")
    assert not disk.is_unsynced("nowhere/file")


def test_only_torn_files_count_as_damaged() -> None:
    async def cut(seed: int) -> bool:
        disk = SimDisk(rng=random.Random(seed))
        await disk.write_atomic("file", OLD)
        await disk.write_atomic("file", NEW, sync=False)
        disk.power_cut()
        assert (disk.damaged == {"file"}) == (await disk.read("file") not in (OLD, NEW))
        return bool(disk.damaged)

    assert {run(cut, seed) for seed in range(20)} == {False, True}


async def test_synced_write_clears_damage() -> None:
    disk = SimDisk()
    await disk.write_atomic("file", OLD)
    disk.flip_bit("file", 3)
    await disk.write_atomic("file", NEW, sync=False)
    assert disk.damaged == {"file"}
    await disk.write_atomic("file", NEW)
    assert disk.damaged == set()


async def test_hooks_run_before_and_after_each_numbered_operation() -> None:
    disk = SimDisk()
    calls: list[tuple[str, int, str, str, int]] = []

    def hook(moment: str):
        return lambda number, verb, path: calls.append((moment, number, verb, path, disk.used_bytes))

    disk.on_operation, disk.on_effect = hook("before"), hook("after")
    await disk.write_atomic("a/file", b"123")
    await disk.read("a/file")
    await disk.list("a")
    await disk.delete("a/file")
    assert calls == [
        ("before", 1, "write", "a/file", 0),
        ("after", 1, "write", "a/file", 3),
        ("before", 2, "read", "a/file", 3),
        ("after", 2, "read", "a/file", 3),
        ("before", 3, "list", "a", 3),
        ("after", 3, "list", "a", 3),
        ("before", 4, "delete", "a/file", 3),
        ("after", 4, "delete", "a/file", 0),
    ]
    assert disk.operations == 4


@pytest.mark.parametrize("moment", ["on_operation", "on_effect"])
def test_checkpoint_survives_a_power_cut_at_any_operation(moment: str) -> None:
    """Wherever a save is interrupted, the newest loadable checkpoint is the old one or the new one."""

    async def cut_at(last: int) -> tuple[bool, int]:
        disk = SimDisk(rng=random.Random(last))
        checkpoints = Checkpoints(disk)
        for step in range(3):
            await checkpoints.save(step, b"state %d" % step)
        first = disk.operations
        with trio.CancelScope() as process:

            def cut(number: int, verb: str, path: str) -> None:
                if number == first + last:
                    disk.power_cut()
                    process.cancel()

            setattr(disk, moment, cut)
            await checkpoints.save(3, b"state 3")
        setattr(disk, moment, None)
        checkpoint = await Checkpoints(disk).load()
        assert checkpoint is not None
        assert checkpoint.state == b"state %d" % checkpoint.step
        return process.cancelled_caught, checkpoint.step

    outcomes = []
    while not outcomes or outcomes[-1][0]:
        outcomes.append(run(cut_at, len(outcomes) + 1))
    assert [step for _, step in outcomes] == sorted(step for _, step in outcomes)
    assert {step for _, step in outcomes} == {2, 3}
    assert len(outcomes) == 5, "list, write, list, delete; and one that is not cut"


async def test_operation_that_outlives_a_power_cut_fails() -> None:
    disk = SimDisk()
    disk.on_operation = lambda number, verb, path: disk.power_cut()
    with pytest.raises(OSError, match="the power was cut"):
        await disk.write_atomic("file", NEW)
    disk.on_operation = None
    assert await disk.list("") == []
