"""What the README's pretraining run does on small and large cards."""

import pytest
import torch
from msgspec.structs import replace

from benchmarks.memory.cards import card
from benchmarks.throughput.pretraining_estimate import SizedRun
from gossamer.node.base.execution_plan import plan_within_settings
from gossamer.node.home.config import NodeConfig
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.trainer import gradient_norm


def test_micro_batches_are_equal_on_every_card():
    work = SizedRun.of().work
    assert {plan_memory(card(size_gb), work).rows for size_gb in range(8, 33)} == {1, 2, 4, 8}


def test_a_joiner_is_not_told_to_change_the_spec():
    run = SizedRun.of()
    pinned = replace(run.spec, model=replace(run.spec.model, files="0" * 64, files_bytes=1, parameters=1))
    with pytest.raises(FitError) as refusal:
        plan_within_settings(NodeConfig(), pinned, run.work, card(6))
    assert "--no-train" in refusal.value.fix
    assert "spec" not in refusal.value.fix


def test_the_norm_of_a_long_gradient_is_accurate():
    assert gradient_norm(torch.full((1 << 26,), 0.1)).item() == pytest.approx(0.1 * (1 << 13), rel=0.001)
