"""Copies of one moment, and memory that is used again."""

from __future__ import annotations

import gc
import threading

import pytest
import torch

from gossamer.common.buffers import REUSED_BYTES_MIN, let_go
from gossamer.training.inner import lazy_copy
from gossamer.training.inner.lazy_copy import Copying, Copyings
from gossamer.training.pooled_tensors import room_for

COUNT = REUSED_BYTES_MIN // 4


@pytest.fixture(autouse=True)
def small_stretches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy_copy, "STRETCH", 100)


def test_a_copy_that_nobody_waits_for_any_more_is_not_made() -> None:
    copyings, values = Copyings(), torch.ones(250)
    wanted, given_up = torch.zeros(250), torch.zeros(250)
    under_way = copyings.begin([(wanted, values)])
    for _ in range(100):
        copyings.begin([(given_up, values)])
    assert len(copyings._begun) == 2
    copyings.finish()
    values.zero_()
    under_way.finish()
    assert wanted.all()
    assert not given_up.any()


def test_whoever_comes_first_copies_and_nobody_returns_before_all_is_done() -> None:
    values = [torch.arange(1050.0), torch.arange(333.0)]
    room = [torch.zeros(len(each)) for each in values]
    under_way = Copying(zip(room, values, strict=True))
    whole: list[bool] = []

    def help_out() -> None:
        under_way.finish()
        whole.append(all(map(torch.equal, room, values)))

    helpers = [threading.Thread(target=help_out) for _ in range(8)]
    for helper in helpers:
        helper.start()
    for helper in helpers:
        helper.join()
    assert whole == [True] * 8


def test_what_was_copied_may_change() -> None:
    values, room = torch.ones(250), torch.zeros(250)
    under_way = Copying([(room, values)])
    under_way.finish()
    values.zero_()
    under_way.finish()
    assert bool(room.all())


def test_memory_is_used_again_once_the_last_view_of_it_is_gone() -> None:
    let_go()
    first = room_for(COUNT)
    place, view = first.data_ptr(), first[10:20].numpy().data
    del first
    gc.collect()
    assert room_for(COUNT).data_ptr() != place
    del view
    gc.collect()
    again = [room_for(COUNT), room_for(COUNT)]
    assert place in {memory.data_ptr() for memory in again}
    assert again[0].data_ptr() != again[1].data_ptr()


@pytest.mark.parametrize(("calls", "found"), [(1, 7.0), (2, 0.0)])
def test_memory_that_nobody_has_used_for_a_while_goes_back(calls: int, found: float) -> None:
    gc.collect()
    room_for(COUNT + 1).fill_(7.0)
    for _ in range(calls):
        let_go()
    assert room_for(COUNT + 100)[0] == found
