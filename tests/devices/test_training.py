"""Steps, merges and checkpoints on a GPU give the CPU's results."""

import pytest
import torch

from gossamer.cli.checks.accelerator import ERROR_MAX
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.checks.self_test import self_test
from gossamer.training.inner.trainer import Trainer
from gossamer.training.models.forward.packed_inputs import packs_documents
from gossamer.training.spec.run_spec import parse_run_spec, run_id
from tests.devices.runs import relative_error, whitened
from tests.training.private_runs import PrivateRun

GPT = """
name = "gpt"
[model]
layers = 1
width = 16
heads = 2
context = 16
[train]
batch = 2
accumulate = 2
precision = "fp32"
[optimizer]
"""
TEXT = Corpus.of([b"file %d\n" % number * 100 for number in range(40)])


def progress_of(trainer: Trainer) -> tuple[float, torch.Tensor]:
    """Take steps around a merge. Return the held-out loss and the change of the weights."""
    initial = trainer.read()
    trainer.run_slice(1)
    finish = trainer.lazy_read_into(sent := torch.empty_like(initial))
    trainer.run_slice(1)
    finish()
    trainer.add_change((initial - sent) / 2)
    trainer.run_slice(1)
    return trainer.evaluate(bytes_max=256), trainer.read() - initial


def assert_same_progress(actual: Trainer, expected: Trainer, tolerance: float) -> None:
    (loss, change), (expected_loss, expected_change) = progress_of(actual), progress_of(expected)
    assert relative_error(change, expected_change) < tolerance
    assert loss == pytest.approx(expected_loss, rel=tolerance / 10)


def test_the_doctors_self_test_passes(device):
    assert self_test(resolve_device(device)).error < ERROR_MAX


@pytest.mark.parametrize(
    ("optimizer", "tolerance"),
    [("adamw", 1e-2), ("sgd", 1e-3), ("muon", 0.2)],  # Muon iterates in bf16 on a GPU that has it.
)
def test_each_optimizer_takes_the_cpus_steps(accelerator, optimizer, tolerance):
    spec = parse_run_spec(f'{GPT}kind = "{optimizer}"\nwarmup_steps = 0\n')
    trainers = (
        Trainer.build(spec, TEXT, run=run_id(spec), peer="a", device=device)
        for device in (accelerator, "cpu")
    )
    assert_same_progress(*trainers, tolerance)


@pytest.mark.parametrize(
    ("run", "plan", "tolerance"),
    [
        ("full_run", {}, 1e-2),
        ("lora_run", {"rows": 1, "checkpoint_activations": True}, 1e-2),
        ("lora_run", {"base_dtype": "bf16"}, 0.3),
    ],
    ids=["all weights", "adapters with little memory", "adapters on a bf16 base"],
)
def test_fine_tuning_takes_the_cpus_steps(accelerator, request, run, plan, tolerance):
    run = request.getfixturevalue(run)
    assert_same_progress(run.trainer(accelerator, **plan), run.trainer("cpu"), tolerance)


def test_whitening_takes_the_cpus_steps(accelerator, lora_run):
    run = whitened(lora_run)
    assert_same_progress(run.trainer(accelerator), run.trainer("cpu"), 5e-2)


def test_documents_that_cannot_be_packed_take_the_same_steps(accelerator, lora_run):
    separate = lora_run.trainer(accelerator)
    assert packs_documents(separate.task.model)
    separate.task.model.forward.packs = False
    assert_same_progress(separate, lora_run.trainer("cpu"), 1e-2)


def test_a_checkpoint_moves_between_the_cpu_and_a_gpu(accelerator, lora_run):
    first, second, third = (lora_run.trainer(device) for device in ("cpu", accelerator, "cpu"))
    first.run_slice(2)
    second.load(first.save())
    assert second.save() == first.save()
    second.run_slice(1)
    third.load(second.save())
    assert first.run_slice(2).tokens > 0
    third.run_slice(1)
    assert (third.step, third.tokens) == (first.step, first.tokens)
    assert relative_error(third.read(), first.read()) < 1e-3


def test_one_thread_loads_the_model(stand_in, lora_run):
    stand_in.threads.clear()
    lora_run.trainer("standin", base_dtype="bf16")
    assert len(stand_in.threads) == 1


def test_private_steps_are_those_of_the_cpu(accelerator, tmp_path):
    run = PrivateRun.of(tmp_path / "base").with_values("train", precision="fp32")
    trainers = (
        run.trainer(tmp_path / name, device=device) for name, device in (("a", accelerator), ("b", "cpu"))
    )
    assert_same_progress(*trainers, tolerance=1e-2)
