"""Who takes which step among members with the same data, and how they find each other."""

from collections import Counter

import pytest
import torch
from msgspec.structs import replace
from torch.utils.data import DataLoader, SubsetRandomSampler

from gossamer.loop.callbacks.data_digest import data_digest
from gossamer.loop.callbacks.division import Division
from gossamer.node.trainer.protocol import DataHolder

STEPS = 1000


def taken(holders, own, steps=range(STEPS), steps_per_epoch=STEPS):
    division, view = Division(steps_per_epoch), [replace(e, is_own=i == own) for i, e in enumerate(holders)]
    return [step for step in steps if division.is_own(step, view)]


@pytest.mark.parametrize(
    ("speeds", "shares"), [([5, 5], [1, 1]), ([1, 2, 7], [1, 2, 7]), ([0, 3], [1, 1]), ([1, 1e9], [1, 20])]
)
def test_every_step_is_taken_once_in_proportion_to_the_speeds(speeds, shares):
    holders = [DataHolder(50, speed) for speed in speeds]
    parts = [taken(holders, own, range(100)) for own in range(len(speeds))]
    assert Counter(step for part in parts for step in part) == Counter(range(100))
    assert [len(part) for part in parts] == pytest.approx([100 * e / sum(shares) for e in shares], abs=2)


def test_share_of_a_member_that_has_ended_or_hangs_goes_to_the_others():
    own = DataHolder(0, 1.0)
    after_end = taken([own, DataHolder(100, 1.0, is_idle=True)], 0)
    assert len(after_end) == pytest.approx(950, abs=1)
    assert taken([own, DataHolder(100, 1.0)], 0)[-780:] == [*range(220, STEPS)]


def test_member_that_is_far_behind_passes_over_the_steps_that_others_have_taken():
    assert taken([DataHolder(0, 1.0), DataHolder(500, 1.0)], 0)[0] in (500, 501, 502)


def test_member_takes_a_step_in_every_epoch():
    steps = taken([DataHolder(0, 1.0), DataHolder(0, 20.0)], 0, range(12), steps_per_epoch=3)
    assert {step // 3 for step in steps} == {0, 1, 2, 3}


class Augmented:
    def __init__(self, shift=0):
        self.shift = shift

    def __len__(self):
        return 500

    def __getitem__(self, index):
        return {"image": torch.randn(3) + index + self.shift, "label": str(index)}


def test_digest_ignores_augmentation_and_leaves_the_generator_alone():
    state = torch.get_rng_state()
    digest = data_digest([DataLoader(Augmented())], 10)
    assert torch.equal(torch.get_rng_state(), state)
    torch.rand(1)
    assert data_digest([DataLoader(Augmented(), shuffle=True)], 10) == digest != b""


def test_other_data_parts_and_lengths_have_other_digests():
    halves = [DataLoader(Augmented(), sampler=SubsetRandomSampler(range(first, 500, 2))) for first in (0, 1)]
    loaders = [DataLoader(Augmented()), DataLoader(Augmented(1)), *halves]
    assert len({data_digest([loader], length) for loader in loaders for length in (10, 20)}) == 8


@pytest.mark.parametrize("data", [[object()], {"key": 1}])
def test_data_that_cannot_be_read_has_no_digest(data):
    assert data_digest([DataLoader(data)]) == b""
