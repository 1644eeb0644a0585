"""Reseeding a loader that does not shuffle. test_trl.py does the same with GRPO's real sampler."""

import pytest
from torch.utils.data import DataLoader

from gossamer.loop.callbacks.reseeding import reseed


class InOrder(list):
    shuffle = False

    def set_epoch(self, epoch):
        self.epoch = epoch


def reseeded(order, batch_size, seed, **options):
    loader = DataLoader(range(100), batch_size, sampler=order, collate_fn=list, **options)
    reseed([loader], seed)
    return loader


@pytest.mark.parametrize("drop_last", [False, True])
def test_batches_stay_whole_and_an_incomplete_one_stays_last(drop_last):
    rest = [] if drop_last else [[6]]
    assert [list(reseeded(InOrder(range(7)), 2, seed, drop_last=drop_last)) for seed in range(3)] == [
        [[0, 1], [2, 3], [4, 5], *rest],
        [[2, 3], [4, 5], [0, 1], *rest],
        [[4, 5], [0, 1], [2, 3], *rest],
    ]


@pytest.mark.parametrize(
    ("order", "batch_size", "expected"),
    [
        ("00112233", 4, {"00112233", "22330011"}),
        ("000011112222", 2, {"000011112222", "111122220000", "222200001111"}),
        ("01012323", 2, {"01012323", "23230101"}),
        ("000111222333", 2, {"000111222333", "222333000111"}),
        ("0", 2, {"0"}),
        ("", 2, {""}),
    ],
)
def test_repetitions_of_an_example_stay_together(warnings, order, batch_size, expected):
    loaders = [reseeded(InOrder(map(int, order)), batch_size, seed) for seed in range(12)]
    assert {"".join(str(index) for batch in loader for index in batch) for loader in loaders} == expected
    assert not warnings


def test_order_that_cannot_be_cut_is_kept_with_one_warning(warnings):
    loader = reseeded(InOrder([0, 1, 2, 3] * 2), 2, 1)
    assert list(loader) == list(loader) == [[0, 1], [2, 3]] * 2
    assert ["same batches" in text for text in warnings] == [True]


def test_sampler_still_receives_the_epoch():
    reseeded(order := InOrder(range(4)), 2, 1).batch_sampler.sampler.set_epoch(3)
    assert order.epoch == 3
