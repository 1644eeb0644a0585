"""The buffer pool stays within its memory budget by spilling to nameless files."""

import mmap
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN, SPILLED_BYTES_MIN, BufferPool, map_file

SIZE = SPILLED_BYTES_MIN


@pytest.fixture
def pool(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 40))
    pool = BufferPool(budget_bytes=3 * SIZE)
    pool.scratch_folder = tmp_path
    return pool


def is_spilled(buffer):
    return isinstance(buffer.obj, mmap.mmap)


def test_buffers_beyond_the_budget_are_spilled_and_leave_no_file(pool, tmp_path):
    buffers = [pool.allocate(SIZE) for _ in range(5)]
    assert list(map(is_spilled, buffers)) == [False, False, False, True, True]
    assert pool.memory_bytes == 3 * SIZE
    for number, buffer in enumerate(buffers):
        buffer[-1] = number
    assert [(len(buffer), buffer[-1]) for buffer in buffers] == [(SIZE, number) for number in range(5)]
    assert not list(tmp_path.iterdir())


def test_free_buffers_make_room_for_another_size_only_if_that_is_enough(pool):
    buffers = [pool.allocate(SIZE) for _ in range(3)]
    del buffers[1:]
    assert is_spilled(pool.allocate(3 * SIZE))
    assert pool.memory_bytes == 3 * SIZE
    assert not is_spilled(pool.allocate(2 * SIZE))
    assert pool.memory_bytes == 3 * SIZE


def test_rarely_used_buffers_are_spilled_unless_they_are_small(pool):
    assert is_spilled(pool.allocate(SIZE, spill=True))
    assert not is_spilled(pool.allocate(SIZE - 1, spill=True))


def test_nothing_is_spilled_without_a_scratch_folder():
    assert not is_spilled(BufferPool(budget_bytes=0).allocate(SIZE, spill=True))


def test_full_disk_falls_back_to_memory_with_one_warning(pool, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=SIZE))
    monkeypatch.setattr("gossamer.common.buffers.log", log := Mock())
    assert not any(is_spilled(pool.allocate(SIZE, spill=True)) for _ in range(2))
    log.warning.assert_called_once()


def test_large_file_is_mapped_privately_and_outlives_its_deletion(tmp_path):
    file = tmp_path / "large"
    file.write_bytes(b"small")
    assert map_file(file) == b"small"
    file.write_bytes(b"x" * MAPPED_FILE_BYTES_MIN)
    mapped = map_file(file)
    mapped[0] = 0
    assert map_file(file)[0] == ord("x")
    file.unlink()
    assert mapped[-1] == ord("x")
