"""Asynchronous copies to a device never read host memory that has been freed."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gossamer.training.data.batches.windows import on_device

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(("kind", "later"), [("cpu", False), ("mps", False), ("xpu", False), ("cuda", True)])
def test_only_cuda_copies_are_non_blocking(monkeypatch: pytest.MonkeyPatch, kind: str, later: bool) -> None:
    """Torch guarantees this only for CUDA. On Apple GPUs, a batch could be overwritten before it is read."""
    calls: list[Any] = []

    def to(tensor: torch.Tensor, device: torch.device, *, non_blocking: bool = False) -> torch.Tensor:
        calls.append((device.type, non_blocking))
        return tensor

    monkeypatch.setattr(torch.Tensor, "to", to)
    on_device(np.arange(3), torch.device(kind))
    assert calls == [(kind, later)]


def test_no_other_module_uses_non_blocking_copies() -> None:
    packages = ("training", "node", "netsim", "cli", "gossip", "benchmarks")
    files = [file for package in packages for file in (ROOT / package).rglob("*.py")]
    assert {str(file.relative_to(ROOT)) for file in files if "non_blocking" in file.read_text("utf-8")} == {
        "training/data/batches/windows.py",
        "training/inner/memory/state_place.py",  # Each update ends with a wait for its copies.
        "training/models/streaming/transfer.py",  # Only on a CUDA stream, which it synchronizes.
    }
