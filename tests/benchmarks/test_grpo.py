"""The GRPO benchmark, with a few steps."""

import pytest
import torch

from benchmarks.quality.grpo import __main__ as benchmark
from benchmarks.quality.grpo import sorting
from benchmarks.quality.grpo.__main__ import Trial, outcome


@pytest.fixture(autouse=True)
def short_pretraining(monkeypatch):
    monkeypatch.setattr(sorting, "START_REWARD", 0.02)


def test_grpo_raises_the_reward():
    start = sorting.expected_reward(sorting.pretrained())
    assert outcome(Trial(steps=60, rollouts=256, rate_point=7), 1).reward > 1.2 * start


def test_members_start_with_the_same_adapters_and_draw_different_rollouts():
    first, second = (
        sorting.Grpo(Trial(rollouts=512).spec(1), sorting.pretrained(), member) for member in (0, 1)
    )
    assert torch.equal(first.read(), second.read())
    assert first.run_slice(1).steps == second.run_slice(1).steps == 1
    assert not torch.equal(first.read(), second.read())


def test_swarm_takes_the_time_of_one_member_and_its_final_merge():
    assert 4 <= outcome(Trial(members=2, steps=4, rollouts=256), 1).time_s / benchmark.STEP_S < 7
