"""The comparison of adapter optimizers runs on a tiny model."""

import re
from dataclasses import replace

from benchmarks.quality.adapters.__main__ import compare
from benchmarks.quality.adapters.workloads import SMOLLM2
from benchmarks.quality.worth.workloads import miniature


def test_each_optimizer_gets_its_own_loss(capsys):
    compare(replace(miniature(SMOLLM2), steps=9), seed=1)
    losses = dict(re.findall(r", (\w+): (\d+\.\d+)", capsys.readouterr().out))
    assert losses["AdamW"] != losses["whitened"]
