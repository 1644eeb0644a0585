"""Training in fp16, as on GPUs without bf16: gradients survive, no step is lost, and overflow is repaired."""

import math

import msgspec
import pytest
import torch

from gossamer.training.inner import precision
from gossamer.training.inner.precision import SCALE_INITIAL, SCALE_MAX, MixedPrecision
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import FORMATS
from gossamer.training.models.forward.packed_inputs import packs_documents
from gossamer.training.spec.sections import SgdSpec
from tests.devices.runs import Run, make_run, relative_error

FP16 = {"base_dtype": "fp16", "autocast": "fp16"}


def with_sgd(run):
    """Return ``run`` with an optimizer whose steps are proportional to the gradient, so that a wrong scale shows."""
    optimizer = SgdSpec(learning_rate=0.1, momentum=0.0, warmup_steps=0, clip_norm=1e3)
    return Run(msgspec.structs.replace(run.spec, optimizer=optimizer), run.base, run.data)


def change_after(trainer, steps):
    initial = trainer.read()
    trainer.run_slice(steps)
    return trainer.read() - initial


def frozen_dtypes(trainer):
    return {parameter.dtype for parameter in trainer.task.model.parameters() if not parameter.requires_grad}


@pytest.fixture(scope="module")
def overflowing_run(tmp_path_factory):
    """Like Gemma 3, this model has weights that fit in fp16, and activations that do not."""

    def enlarge(model):
        for layer in model.model.layers[0].mlp.children():
            if isinstance(layer, torch.nn.Linear):
                layer.weight *= 1000

    return with_sgd(make_run(tmp_path_factory.mktemp("overflowing"), change_model=enlarge))


@pytest.mark.parametrize(("run", "base_dtype"), [("lora_run", "fp16"), ("full_run", "fp32")])
def test_steps_are_those_of_fp32(device, request, run, base_dtype):
    run = with_sgd(request.getfixturevalue(run))
    trainer, exact = run.trainer(device, base_dtype=base_dtype, autocast="fp16"), run.trainer("cpu")
    assert 1e-5 < relative_error(change_after(trainer, 2), change_after(exact, 2)) < 1e-2
    assert trainer.precision.dtype == "fp16"
    assert trainer.evaluate(bytes_max=128) == pytest.approx(exact.evaluate(bytes_max=128), rel=1e-3)


def test_scaling_keeps_small_gradients_from_underflowing(tmp_path):
    run = with_sgd(make_run(tmp_path, change_model=lambda model: model.model.norm.weight.mul_(2e-5)))
    scaled, unscaled = run.trainer("cpu", **FP16), run.trainer("cpu", **FP16)
    unscaled.precision.loss_scale = 1
    exact = change_after(run.trainer("cpu"), 1)
    assert relative_error(change_after(scaled, 1), exact) < 0.02
    assert relative_error(change_after(unscaled, 1), exact) > 0.2


def test_a_step_whose_gradient_overflows_is_repeated_not_skipped(device, lora_run):
    run = with_sgd(lora_run)
    trainer, exact = run.trainer(device, **FP16), run.trainer("cpu")
    trainer.precision.loss_scale = too_large = SCALE_MAX // 4
    assert relative_error(change_after(trainer, 2), change_after(exact, 2)) < 1e-2
    assert (trainer.step, trainer.tokens, trainer.reader.state()) == (2, exact.tokens, exact.reader.state())
    assert trainer.precision.dtype == "fp16"
    assert trainer.precision.loss_scale < too_large


def test_the_scale_grows_and_is_restored_from_a_checkpoint(lora_run, monkeypatch):
    monkeypatch.setattr(precision, "GROWTH_STEPS", 2)
    trainer, resumed, on_the_cpu = (lora_run.trainer("cpu", **plan) for plan in (FP16, FP16, {}))
    trainer.precision.loss_scale = 4
    trainer.run_slice(3)
    checkpoint = trainer.save()
    resumed.load(checkpoint)
    assert resumed.precision.loss_scale == 8
    trainer.run_slice(2)
    resumed.run_slice(2)
    assert resumed.precision.loss_scale == 16
    assert resumed.save() == trainer.save()

    on_the_cpu.load(checkpoint)
    assert b"loss_scale" not in on_the_cpu.save()
    resumed.load(on_the_cpu.save())
    assert resumed.step == 3
    with pytest.raises(CheckpointError, match="loss_scale"):
        resumed.load(checkpoint.replace(b'"loss_scale": "8"', b'"loss_scale": "0"'))


def test_a_model_that_overflows_is_evaluated_and_trained_in_bf16(device, overflowing_run, log_entries):
    trainer, exact = overflowing_run.trainer(device, **FP16), overflowing_run.trainer("cpu")
    assert frozen_dtypes(trainer) == {torch.bfloat16}
    assert packs_documents(trainer.task.model)
    assert trainer.evaluate(bytes_max=128) == pytest.approx(exact.evaluate(bytes_max=128), rel=1e-2)
    assert relative_error(change_after(trainer, 1), change_after(exact, 1)) < 0.1
    assert sum("overflows in fp16" in entry["event"] for entry in log_entries) == 1


def test_overflow_later_in_a_run_loses_no_step(full_run):
    run = with_sgd(full_run)
    trainer, exact = run.trainer("cpu", autocast="fp16"), run.trainer("cpu")
    assert trainer.precision.dtype == "fp16"
    grown = trainer.read()
    for name, view in trainer.layout.views(grown).items():
        if "layers.0.mlp" in name:
            view *= 1000
    trainer.write(grown)
    exact.write(grown)
    assert torch.equal(change_after(trainer, 1), change_after(exact, 1))
    assert trainer.precision.dtype is None


def test_a_gradient_that_overflows_at_every_scale_ends_fp16():
    mixed = MixedPrecision(torch.nn.Identity(), torch.device("cpu"), "fp16")
    attempts = 1
    while not mixed.unscale_(torch.tensor([math.inf]), torch.tensor(1.0), step=0):
        attempts += 1
    assert (mixed.dtype, attempts) == (None, math.log2(SCALE_INITIAL) + 2)


@pytest.mark.parametrize(
    ("dtype", "computed", "unquantized"),
    [
        ("bf16", torch.bfloat16, torch.bfloat16),
        ("fp16", torch.float16, torch.float16),
        (None, torch.float32, torch.bfloat16),
    ],
)
def test_4_bit_layers_compute_in_a_dtype_that_the_gpu_has(dtype, computed, unquantized):
    layer = FrozenLinear.replacing(torch.nn.Linear(2, 2, bias=False), FORMATS["nf4"])
    model = torch.nn.Sequential(torch.nn.Embedding(2, 2, dtype=torch.bfloat16), layer)
    MixedPrecision(model.requires_grad_(False), torch.device("cpu"), dtype)
    assert (model[1].compute_dtype, model[0].weight.dtype) == (computed, unquantized)
