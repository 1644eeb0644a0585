"""A large model's residuals are written to files exactly as often as the budget for writes assumes."""

import mmap

import pytest
import torch

from gossamer.common import buffers, size_policy
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.outer import residuals
from gossamer.training.outer.partition_sums import ErrorFeedbackResidual, PartitionSum

COUNT, PARTITIONS = 4096, 8


@pytest.mark.parametrize("owners", [1, 2, 4])
def test_a_founder_writes_no_residuals_once_others_have_joined(tmp_path, monkeypatch, owners):
    monkeypatch.setattr(size_policy, "IN_MEMORY_VALUES_MAX", 0)
    monkeypatch.setattr(buffers, "_pool", buffers.BufferPool())
    for name in ("REUSED_BYTES_MIN", "SPILLED_BYTES_MIN", "DISK_RESERVE_BYTES"):
        monkeypatch.setattr(buffers, name, 1)
    buffers.use_scratch_folder(tmp_path)
    codec, values = UPDATE_CODECS["nf2"], torch.randn(COUNT, generator=torch.Generator().manual_seed(0))
    total = PartitionSum(codec.encode(values), codec, [(EncodedValues(FP32, FP32.encode(values), COUNT), 1)])
    kept = residuals.Residuals([COUNT] * PARTITIONS, size_policy.SizePolicy.of(COUNT * PARTITIONS))
    unmoved = [ErrorFeedbackResidual(COUNT, is_half=True) for _ in range(PARTITIONS)]

    def merge(owned):
        """Return the contents of the files afterwards."""
        for partition in owned:
            kept[partition].add(total)
            unmoved[partition].add(total)
        kept.update()
        return {
            n: bytes(each._buffer) for n, each in enumerate(kept) if isinstance(each._buffer.obj, mmap.mmap)
        }

    merge(range(PARTITIONS))
    before, after = (merge(range(owners - 1, PARTITIONS, owners)) for _ in range(2))
    written = sum(len(data) for partition, data in after.items() if data != before.get(partition))
    assert written == residuals.residual_writes(COUNT * PARTITIONS, owners)
    assert (written > 0, len(after)) == (owners == 1, PARTITIONS / 2)
    assert all(
        torch.equal(ours.values(), theirs.values()) for ours, theirs in zip(kept, unmoved, strict=True)
    )


def test_only_a_setting_raises_the_budget_above_the_rating_of_an_ssd():
    assert WriteBudget(trained=2 * 10**9).daily_bytes <= 330e9
    assert WriteBudget(10**12, trained=2 * 10**9).daily_bytes == 10**12
