"""From host arrays to tensors on a device: nothing that is read later may lie in memory that is free by then."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gossamer.training.data.windows import on_device

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(("kind", "later"), [("cpu", False), ("mps", False), ("xpu", False), ("cuda", True)])
def test_only_cuda_copies_without_being_waited_for(
    monkeypatch: pytest.MonkeyPatch, kind: str, later: bool
) -> None:
    """torch promises it for no other: on Apple's GPUs a batch may be overwritten before it is read."""
    asked: list[Any] = []

    def to(tensor: torch.Tensor, device: torch.device, *, non_blocking: bool = False) -> torch.Tensor:
        asked.append((device.type, non_blocking))
        return tensor

    monkeypatch.setattr(torch.Tensor, "to", to)
    on_device(np.arange(3), torch.device(kind))
    assert asked == [(kind, later)]


def test_no_other_place_copies_so() -> None:
    packages = ("training", "node", "netsim", "cli", "gossip", "benchmarks")
    files = [file for package in packages for file in (ROOT / package).rglob("*.py")]
    assert [str(file.relative_to(ROOT)) for file in files if "non_blocking" in file.read_text("utf-8")] == [
        "training/data/windows.py"
    ]
