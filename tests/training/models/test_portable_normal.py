"""Portable samples are normal, independent of each other and of other draws, and never change."""

import pytest
import torch
from blake3 import blake3

from gossamer.training.models import portable_normal
from gossamer.training.models.portable_normal import PortableNormal


def draw(seed=0):
    with PortableNormal(seed):
        return [torch.empty(300, 400).normal_(1, 0.02) for _ in range(2)]


def test_samples_are_normal_and_uncorrelated():
    samples = (torch.stack(draw() + draw(seed=1)).flatten(1) - 1) / 0.02
    assert [samples.pow(power).mean().item() for power in (1, 2, 4)] == pytest.approx([0, 1, 3], abs=0.05)
    torch.testing.assert_close(samples.corrcoef(), torch.eye(4), atol=0.02, rtol=0)


def test_samples_are_the_same_in_all_releases_and_block_sizes(monkeypatch):
    monkeypatch.setattr(portable_normal, "BLOCK_VALUES", 7001)
    assert blake3(draw()[1].numpy().tobytes()).hexdigest(8) == "8cf280a5552952a7"


def test_other_draws_have_no_effect():
    with PortableNormal(0):
        layer = torch.nn.Embedding(300, 400)
        torch.nn.init.normal_(layer.weight, mean=1.0, std=0.02)
    assert torch.equal(layer.weight, draw()[0])
