"""The local disk, checkpoints and persistent node state."""

import contextlib
import errno
import fcntl
import os
import random
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from gossamer.common.size_policy import SizePolicy
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.home.disk import AtomicFile, LocalDisk
from gossamer.node.state.account import Account
from gossamer.node.state.checkpoints import FOLDER, Checkpoints
from gossamer.node.state.persistent_state import PATH, STATE_FILE, NodeState, begin_incarnation
from gossamer.node.weights.checkpointer import Checkpointer


@pytest.fixture
def disk(tmp_path: Path) -> LocalDisk:
    return LocalDisk(tmp_path / "home")


async def test_a_write_replaces_the_whole_file_and_leaves_no_temporary(
    disk: LocalDisk, tmp_path: Path
) -> None:
    await disk.write_atomic("shards/a", b"old")
    await disk.write_atomic("shards/a", memoryview(b"newer"), sync=False)
    assert await disk.read("shards/a") == b"newer"
    assert await disk.list("shards") == [("shards/a", 5)]
    assert os.listdir(tmp_path / "home" / "shards") == ["a"]


async def test_leftovers_of_an_interrupted_write_are_deleted(disk: LocalDisk, tmp_path: Path) -> None:
    await disk.write_atomic("shards/a", b"whole")
    (tmp_path / "home" / "shards" / "b.part").write_bytes(b"half")
    assert await disk.list("shards") == [("shards/a", 5)]
    assert not (tmp_path / "home" / "shards" / "b.part").exists()


async def test_read_part_reads_the_requested_range(disk: LocalDisk) -> None:
    await disk.write_atomic("shards/a", b"0123456789")
    assert await disk.read_part("shards/a", 3, 4) == b"3456"
    assert await disk.read_part("shards/a", 8, 4) == b"89"


async def test_missing_files(disk: LocalDisk) -> None:
    for read in (disk.read("nothing"), disk.read_part("nothing", 0, 1)):
        with pytest.raises(FileNotFoundError):
            await read
    await disk.delete("nothing")
    assert await disk.list("nothing") == []


@pytest.mark.parametrize("path", ["../outside", "/etc/passwd", "a/../../b", ""])
async def test_paths_stay_inside(disk: LocalDisk, path: str) -> None:
    with pytest.raises(ValueError, match="not a path inside"):
        await disk.write_atomic(path, b"x")


async def test_a_failed_write_keeps_the_old_bytes(disk: LocalDisk, tmp_path: Path) -> None:
    await disk.write_atomic("kept", b"old")
    (tmp_path / "home" / "kept.part").mkdir()  # the temporary cannot be created
    with pytest.raises(OSError):
        await disk.write_atomic("kept", b"new")
    assert await disk.read("kept") == b"old"


@pytest.mark.parametrize("direct_io", ["allowed", "refused"])
async def test_large_parts_of_any_length_make_one_file(
    disk: LocalDisk, direct_io: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int, command: int, flags: int = 0) -> None:
        if flags:
            raise OSError(errno.EINVAL, "Invalid argument")

    if direct_io == "refused":
        monkeypatch.setattr(fcntl, "fcntl", refuse)
    parts = [random.Random(size).randbytes(size) for size in (1 << 20, 77, (5 << 20) + 1, 1 << 20, 5)]
    await disk.write_parts("large", AsyncMock(side_effect=[*parts, b""]), lambda: "named")
    assert await disk.read("large/named") == b"".join(parts)


async def test_failed_multipart_write_leaves_no_file(disk: LocalDisk, tmp_path: Path) -> None:
    with pytest.raises(MemoryError):
        await disk.write_parts("large", AsyncMock(side_effect=[b"first", MemoryError]), lambda: "named")
    assert os.listdir(tmp_path / "home" / "large") == []


async def test_started_checkpoint_completes_despite_cancellation(disk: LocalDisk) -> None:
    def parts() -> Iterator[bytes]:
        yield b"begun"
        scope.cancel()
        yield b" and ended"

    with trio.CancelScope() as scope:
        await Checkpoints(disk).save(10, parts())
    assert (await Checkpoints(disk).load()).state == b"begun and ended"


async def test_two_generations_are_kept(disk: LocalDisk) -> None:
    checkpoints = Checkpoints(disk)
    for step in (10, 20, 30):
        await checkpoints.save(step, f"state at {step}".encode())
    assert checkpoints.step == 30
    loaded = await Checkpoints(disk).load()
    assert loaded is not None
    assert (loaded.step, loaded.state) == (30, b"state at 30")
    assert len(await disk.list(FOLDER)) == 2


@pytest.mark.parametrize(
    "states", [(b"before the merge", b"after the merge"), (b"after the merge", b"before the merge")]
)
async def test_later_of_two_generations_at_one_step_wins(
    disk: LocalDisk, states: tuple[bytes, bytes]
) -> None:
    for state in states:
        await Checkpoints(disk).save(10, state)
    loaded = await Checkpoints(disk).load()
    assert loaded is not None
    assert loaded.state == states[1]


class SlowFirstDisk(LocalDisk):
    """A disk whose first write is slow."""

    writes = 0

    async def write_parts(self, *arguments: Any) -> None:
        self.writes += 1
        await trio.sleep(0.2 if self.writes == 1 else 0)
        await super().write_parts(*arguments)


def merging_trainer(states=(b"state",), values=1000):
    """Return a trainer whose state changes on every save while its step stays the same, as after a merge."""
    states = cycle(states)

    async def done(work, **_):
        return work()

    return SimpleNamespace(
        step=10,
        is_released=False,
        size=SizePolicy.of(values),
        checkpoint=lambda: (10, [next(states)]),
        between_steps=done,
        in_background=done,
        exclusively=contextlib.nullcontext,
    )


def accounts_based_on(merge):
    return SimpleNamespace(account=lambda: Account(merge), keep_base=AsyncMock())


@pytest.mark.parametrize("states", [(b"earlier", b"later"), (b"later", b"earlier")])
async def test_later_of_two_concurrent_checkpoints_wins(tmp_path: Path, states: tuple[bytes, bytes]) -> None:
    disk = SlowFirstDisk(tmp_path / "home")
    heads: list[bytes] = []

    async def taken(head: bytes) -> None:
        heads.append(head)

    checkpointer = Checkpointer(
        Checkpoints(disk),
        trainer=merging_trainer(states),
        budget=WriteBudget(),
        accounts=accounts_based_on(b"merge"),
        on_saved=taken,
        free_space=AsyncMock(return_value=False),
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(checkpointer.take)
        await trio.sleep(0.05)
        nursery.start_soon(checkpointer.take)
    assert checkpointer.problem == ""
    assert heads == [b"merge", b"merge"]
    await checkpointer.take_unless_recent()
    assert len(heads) == 2
    loaded = await Checkpoints(disk).load()
    assert loaded is not None
    assert loaded.state == states[1]


async def test_checkpoints_that_take_long_are_taken_less_often(autojump_clock: MockClock) -> None:
    taken_s: list[float] = []

    async def save(*_: object) -> None:
        await trio.sleep(1.0)

    async def taken(_: bytes) -> None:
        taken_s.append(trio.current_time())

    checkpointer = Checkpointer(
        cast(Checkpoints, SimpleNamespace(size=0, save=save)),
        trainer=merging_trainer(),
        budget=WriteBudget(),
        accounts=accounts_based_on(b"merge"),
        on_saved=taken,
        free_space=AsyncMock(return_value=False),
    )
    began_s = trio.current_time()
    for _ in range(20):  # Merges.
        await checkpointer.take_unless_recent()
        await trio.sleep(5.0)
    assert [round(at_s - began_s) for at_s in taken_s] == [1, 52]


async def test_unneeded_files_are_deleted_for_a_checkpoint_on_a_full_disk(tmp_path: Path) -> None:
    checkpoints = Checkpoints(LocalDisk(tmp_path / "home"))
    save, in_the_way = checkpoints.save, [True, True]  # Whether each file may be deleted.

    async def save_if_there_is_room(*state: Any) -> None:
        if in_the_way:
            raise OSError(errno.ENOSPC, "No space left on device")
        await save(*state)

    async def make_room() -> bool:
        return in_the_way.pop()

    checkpoints.save = save_if_there_is_room  # type: ignore[assignment]
    checkpointer = Checkpointer(
        checkpoints,
        trainer=merging_trainer(),
        budget=WriteBudget(),
        accounts=accounts_based_on(b"merge"),
        on_saved=AsyncMock(),
        free_space=make_room,
    )
    await checkpointer.take()
    assert checkpointer.problem == ""
    in_the_way.append(False)
    await checkpointer.take()
    assert "No space left" in checkpointer.problem


@pytest.mark.parametrize(
    ("values", "budget_s", "expected_s"),
    [
        (1000, 0, [10, 20, 30, 40, 50]),
        (1 << 30, 0, [10, 30, 50]),
        (1 << 30, 100, [10, 310, 610]),
        (1 << 30, 250, [10, 310, 610]),
        (1 << 30, 400, [10, 810]),
    ],
)
async def test_large_model_checkpoints_wait_for_a_merge_for_a_limited_time(
    values: int, budget_s: int, expected_s: list[int], autojump_clock: MockClock
) -> None:
    taken_s: list[int] = []

    async def save(*_: object) -> None:
        taken_s.append(round(trio.current_time() - began_s))

    budget = WriteBudget()
    budget._interval_s = lambda *_: budget_s
    checkpointer = Checkpointer(
        cast(Checkpoints, SimpleNamespace(size=1, save=save, step=0)),
        trainer=merging_trainer(values=values),
        budget=budget,
        accounts=accounts_based_on(b"merge"),
        on_saved=AsyncMock(),
        free_space=AsyncMock(return_value=False),
    )
    began_s = trio.current_time()
    with trio.move_on_after(expected_s[-1] + 5):
        await checkpointer.run()
    assert taken_s == expected_s


async def test_a_damaged_newest_generation_falls_back_one(disk: LocalDisk, tmp_path: Path) -> None:
    checkpoints = Checkpoints(disk)
    await checkpoints.save(10, b"good")
    await checkpoints.save(20, b"to be damaged")
    newest = max((tmp_path / "home" / FOLDER).iterdir())
    newest.write_bytes(b"to be damaGed")
    loaded = await Checkpoints(disk).load()
    assert loaded is not None
    assert (loaded.step, loaded.state) == (10, b"good")


async def test_half_written_generation_is_ignored(disk: LocalDisk, tmp_path: Path) -> None:
    await Checkpoints(disk).save(10, b"good")
    (tmp_path / "home" / FOLDER / "000000000002-20-abc.safetensors.part").write_bytes(b"torn")
    (tmp_path / "home" / FOLDER / "notes.txt").write_text("mine")
    loaded = await Checkpoints(disk).load()
    assert loaded is not None
    assert loaded.step == 10


async def test_load_without_checkpoints_returns_none(disk: LocalDisk) -> None:
    assert await Checkpoints(disk).load() is None


async def test_incarnation_increases_on_every_start(disk: LocalDisk) -> None:
    first = await begin_incarnation(disk, wall_time_s=1_700_000_000.5)
    await STATE_FILE.write(disk, NodeState(incarnation=first.incarnation, tokens_at_last_merge=77))
    second = await begin_incarnation(disk, wall_time_s=0.0)
    assert second == NodeState(incarnation=first.incarnation + 1, tokens_at_last_merge=77)


async def test_incarnation_increases_even_if_the_state_is_damaged(disk: LocalDisk) -> None:
    earlier = await begin_incarnation(disk, wall_time_s=1_700_000_000.0)
    await disk.write_atomic(PATH, b'{"incarnation": "many"}')
    later = await begin_incarnation(disk, wall_time_s=1_700_000_100.0)
    assert later.incarnation > earlier.incarnation


async def test_every_bit_flip_in_the_state_is_detected() -> None:
    disk = SimDisk()
    await STATE_FILE.write(disk, NodeState(incarnation=41, tokens_at_last_merge=77))
    original = await disk.read(PATH)
    for bit in range(8 * len(original)):
        corrupted = bytearray(original)
        corrupted[bit // 8] ^= 1 << bit % 8
        await disk.write_atomic(PATH, bytes(corrupted), sync=False)
        assert await begin_incarnation(disk, wall_time_s=1000.0) == NodeState(incarnation=1001), bytes(
            corrupted
        )


async def test_a_listing_deletes_only_abandoned_writes(tmp_path):
    with closing(AtomicFile(tmp_path / "merges" / "promise.part", sync=True)) as file:
        (tmp_path / "merges" / "abandoned.part").write_bytes(b"old")
        file.append(b"new")
        assert await LocalDisk(tmp_path).list("merges") == []
        file.rename_to(tmp_path / "merges" / "promise")
    assert {path.name: path.read_bytes() for path in (tmp_path / "merges").iterdir()} == {"promise": b"new"}
