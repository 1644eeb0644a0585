"""Exports are plain, deterministic safetensors files that round-trip exactly."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors import safe_open

from gossamer.training.inner.trainer import Trainer
from gossamer.training.serialization import export_safetensors, read_safetensors
from gossamer.training.spec.run_spec import parse_run_spec
from tests.training.exports import load_exported


def exported(trainer: Trainer, **options: str) -> bytes:
    return export_safetensors(
        trainer.layout.views(trainer.read()), trainer.spec, metadata={"step": "7"}, **options
    )


def test_safetensors_library_finds_tensors_by_name(trainer: Trainer, tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(exported(trainer))
    with safe_open(path, framework="pt") as file:
        assert file.metadata()["step"] == "7"
        assert parse_run_spec(file.metadata()["spec"]) == trainer.spec
        assert set(file.keys()) == {span.name for span in trainer.layout.spans}
        assert file.get_tensor("blocks.1.up.weight").shape == (64, 16)


def test_export_round_trips_exactly(trainer: Trainer) -> None:
    back = load_exported(exported(trainer), trainer.layout)
    assert torch.equal(back.values, trainer.read())
    assert back.spec == trainer.spec
    assert back.metadata["step"] == "7"


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_smaller_types_halve_the_file(trainer: Trainer, dtype: str) -> None:
    data = exported(trainer, dtype=dtype)
    assert len(data) < 0.8 * len(exported(trainer))
    assert torch.allclose(load_exported(data, trainer.layout).values, trainer.read(), rtol=1e-2)


def test_corrupt_bytes_and_other_models_are_rejected(trainer: Trainer) -> None:
    data = exported(trainer)
    for bad in (b"", data[:-1], data.replace(b"blocks.0.up", b"blocks.9.up"), trainer.save()):
        with pytest.raises(ValueError, match=r"not safetensors|another model|no run spec"):
            load_exported(bad, trainer.layout)


@pytest.mark.heavy
def test_export_is_deterministic() -> None:
    program = (
        "import sys, torch; from gossamer.training.serialization import export_safetensors as e; "
        "from gossamer.training.spec.run_spec import RunSpec; "
        "w = {name: torch.arange(9.0) for name in 'cab'}; m = {str(k): str(k) for k in range(20)}; "
        "sys.stdout.buffer.write(e(w, RunSpec(name='x'), metadata=m))"
    )
    files = {subprocess.run([sys.executable, "-c", program], stdout=-1, check=True).stdout for _ in range(2)}
    assert len(files) == 1
    weights, metadata = read_safetensors(files.pop())
    assert set(weights) == {"a", "b", "c"}
    assert metadata["7"] == "7"
