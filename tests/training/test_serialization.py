"""Exports are plain, deterministic safetensors files that round-trip exactly."""

import random
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save

from gossamer.training.inner.trainer import Trainer
from gossamer.training.serialization import read_safetensors
from gossamer.training.spec.run_spec import parse_run_spec
from tests.training.exports import export_safetensors, load_exported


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


def test_writable_memory_is_read_without_a_copy(trainer: Trainer) -> None:
    data = bytearray(trainer.save())
    expected, (tensors, metadata) = read_safetensors(bytes(data)), read_safetensors(memoryview(data))
    assert metadata == expected[1]
    assert tensors.keys() == expected[0].keys()
    assert all(torch.equal(tensors[name], values) for name, values in expected[0].items())
    tensors["weights"].fill_(7.0)
    assert (read_safetensors(bytes(data))[0]["weights"] == 7.0).all()


def test_memory_with_other_types_is_read_too() -> None:
    tensors, _ = read_safetensors(memoryview(bytearray(save({"a": torch.arange(3)}))))
    assert tensors["a"].tolist() == [0, 1, 2]


def test_damaged_memory_is_rejected_or_read_like_bytes() -> None:
    rng, intact = (
        random.Random(1),
        save({"a": torch.ones(2, 3), "b": torch.ones(0), "c": torch.ones(5)}, {"k": "v"}),
    )

    def shapes(data):
        try:
            return {name: values.shape for name, values in read_safetensors(data)[0].items()}
        except ValueError:
            return None

    for _ in range(2000):
        data = bytearray(intact[: rng.choice([len(intact)] * 9 + [rng.randrange(len(intact))])])
        if data:
            data[rng.randrange(len(data))] = rng.choice(b'0123456789-[]{},:" \xff')
        assert shapes(memoryview(data)) == shapes(bytes(data)), data


@pytest.mark.system
def test_export_is_deterministic() -> None:
    program = (
        "import sys, torch; from gossamer.training.serialization import export_parts as e; "
        "from gossamer.training.spec.run_spec import RunSpec; "
        "w = {name: torch.arange(9.0) for name in 'cab'}; m = {str(k): str(k) for k in range(20)}; "
        "sys.stdout.buffer.writelines(e(w, RunSpec(name='x'), dtype='fp32', metadata=m))"
    )
    files = {subprocess.run([sys.executable, "-c", program], stdout=-1, check=True).stdout for _ in range(2)}
    assert len(files) == 1
    weights, metadata = read_safetensors(files.pop())
    assert set(weights) == {"a", "b", "c"}
    assert metadata["7"] == "7"
