"""Lazy point-in-time copies, and reuse of pooled memory."""

import gc
import threading

import pytest
import torch

from gossamer.common.buffers import REUSED_BYTES_MIN, release_unused
from gossamer.training.inner import lazy_copy
from gossamer.training.inner.lazy_copy import LazyCopy, PendingCopies
from gossamer.training.pooled_tensors import pooled_empty

COUNT = REUSED_BYTES_MIN // 4


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy_copy, "COPY_BLOCK", 100)


def test_abandoned_copy_is_skipped() -> None:
    pending, values = PendingCopies(), torch.ones(250)
    wanted, abandoned = torch.zeros(250), torch.zeros(250)
    copy = pending.begin([(wanted, values)])
    for _ in range(100):
        pending.begin([(abandoned, values)])
    assert len(pending._pending) == 2
    pending.finish()
    values.zero_()
    copy.finish()
    assert wanted.all()
    assert not abandoned.any()


def test_concurrent_finish_returns_only_when_complete() -> None:
    values = [torch.arange(1050.0), torch.arange(333.0)]
    destination = [torch.zeros(len(each)) for each in values]
    copy = LazyCopy(zip(destination, values, strict=True))
    complete: list[bool] = []

    def finish() -> None:
        copy.finish()
        complete.append(all(map(torch.equal, destination, values, strict=True)))

    threads = [threading.Thread(target=finish) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert complete == [True] * 8


def test_source_may_change_after_the_copy() -> None:
    values, destination = torch.ones(250), torch.zeros(250)
    copy = LazyCopy([(destination, values)])
    copy.finish()
    values.zero_()
    copy.finish()
    assert bool(destination.all())


def test_memory_is_reused_after_its_last_view_is_gone() -> None:
    release_unused()
    first = pooled_empty(COUNT)
    address, view = first.data_ptr(), first[10:20].numpy().data
    del first
    gc.collect()
    assert pooled_empty(COUNT).data_ptr() != address
    del view
    gc.collect()
    again = [pooled_empty(COUNT), pooled_empty(COUNT)]
    assert address in {memory.data_ptr() for memory in again}
    assert again[0].data_ptr() != again[1].data_ptr()


@pytest.mark.parametrize(("calls", "expected"), [(1, 7.0), (2, 0.0)])
def test_idle_memory_is_released(calls: int, expected: float) -> None:
    gc.collect()
    pooled_empty(COUNT + 1).fill_(7.0)
    for _ in range(calls):
        release_unused()
    assert pooled_empty(COUNT + 100)[0] == expected
