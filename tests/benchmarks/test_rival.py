"""The comparison with SFTTrainer gives both trainers the same work."""

import pytest
from safetensors.torch import load_file, save_file

from benchmarks.throughput import rival
from benchmarks.throughput.random_llama import TINY_LLAMA, write_llama


@pytest.mark.usefixtures("preloaded")
def test_both_trainers_start_with_the_same_loss(tmp_path):
    write_llama(base := tmp_path / "base", TINY_LLAMA)
    weights = {name: each.clone() for name, each in load_file(base / "model.safetensors").items()}
    weights["model.norm.weight"] *= 30  # Otherwise every token has nearly the same loss.
    save_file(weights, base / "model.safetensors")
    result = rival.compare(base, "cpu", rounds=1, steps=1)
    assert result.ours[0].first_loss == pytest.approx(result.theirs[0].first_loss, rel=rival.LOSS_TOLERANCE)
    assert all(figure.median > 0 for figure in result.figures())
