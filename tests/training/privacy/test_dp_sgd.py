"""Sampling, clipping and noise, compared with Opacus and with their definitions."""

import math
import os
import random
from dataclasses import replace

import numpy as np
import opacus
import peft
import pytest
import scipy.stats
import torch
import transformers
from torch.nn import functional as F

from gossamer.training.data.batches.windows import IGNORE_INDEX
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.private import dp_sgd
from gossamer.training.privacy.randomness import add_gaussian_noise_, poisson_sample
from tests.training.private_runs import RECORDS, SPEC, PrivateRun
from tests.training.tiny_models import tokenizer

FP32 = MemoryPlan(base_dtype="fp32", autocast=None, rows=8)
CHOSEN = np.arange(0, 60, 5)


@pytest.fixture
def sums(monkeypatch):
    """Turn the noise off, and collect each step's sum of clipped gradients."""
    found = []
    monkeypatch.setattr(dp_sgd, "add_gaussian_noise_", lambda values, *_: found.append(values.clone()))
    return found


def choose(monkeypatch, numbers):
    monkeypatch.setattr(dp_sgd, "poisson_sample", lambda *_: np.array(numbers, np.int64))


def with_trained_adapters(trainer):
    """B starts at zero, which would leave A without a gradient."""
    trainer.write(0.2 * torch.randn(trainer.layout.total, generator=torch.Generator().manual_seed(0)))
    return trainer


def opacus_gradients(run, trainer, numbers):
    """Return Opacus's gradient of each record, and its sum of the clipped ones."""
    model = transformers.AutoModelForCausalLM.from_pretrained(run.base)
    for module in model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    peft.inject_adapter_in_model(
        peft.LoraConfig(r=2, lora_alpha=run.spec.lora.alpha, target_modules="all-linear"), model
    )
    model.load_state_dict(trainer.layout.views(trainer.read()), strict=False)
    trained = [model.get_parameter(span.name) for span in trainer.layout.spans]
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(trained),
        noise_multiplier=0.0,
        max_grad_norm=run.spec.privacy.clip_norm,
        expected_batch_size=1,
        loss_reduction="sum",
    )
    rows = trainer.task.private_records.rows.select(numbers)
    logits = opacus.GradSampleModule(model.train(), loss_reduction="sum")(
        torch.from_numpy(rows.tokens).long()
    ).logits
    F.cross_entropy(
        logits.flatten(0, 1), torch.from_numpy(rows.targets).flatten(), reduction="sum"
    ).backward()
    by_record = torch.cat([each.grad_sample.flatten(1) for each in trained], dim=1)
    optimizer.clip_and_accumulate()
    return by_record, torch.cat([each.summed_grad.flatten() for each in trained])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_clipped_gradients_match_opacus(kind, tmp_path, sums, monkeypatch):
    run = PrivateRun.of(tmp_path / "base", kind)
    norms = opacus_gradients(run, with_trained_adapters(run.trainer(tmp_path / "a")), CHOSEN)[0].norm(dim=1)
    run = run.with_values("privacy", clip_norm=norms.median().item())  # Half of the records are clipped.
    trainer = with_trained_adapters(run.trainer(tmp_path / "b"))
    expected_by_record, expected_sum = opacus_gradients(run, trainer, CHOSEN)
    objective = trainer._objective
    assert objective._gradients.rows_max > len(CHOSEN)

    by_record = objective._gradients.of(trainer.task.records_of(CHOSEN), objective._differentiate)
    choose(monkeypatch, CHOSEN)
    trainer.run_slice(1)

    assert ((by_record - expected_by_record).norm(dim=1) / norms).max() < 1e-4
    assert (sums[0] - expected_sum).norm() < 1e-4 * expected_sum.norm()


def sum_of_single_records(trainer, sums, monkeypatch):
    weights = trainer.read().clone()
    for number in CHOSEN[:4]:
        choose(monkeypatch, [number])
        trainer.run_slice(1)
        trainer.write(weights)
    return sum(sums[-4:])


@pytest.mark.parametrize(
    ("kind", "lora", "plan", "is_batched"),
    [
        ("llama", "", replace(FP32, checkpoint_activations=True), True),
        (
            "llama",
            "",
            replace(FP32, stream_from="ram", has_frozen_base=True, checkpoint_activations=True),
            True,
        ),
        ("llama", "", replace(FP32, rows=1), True),
        ("llama", ", freeze_a = true", FP32, True),
        ("llama", ', train_tokens = ["e"]', FP32, False),
        ("Qwen3.5 MoE", "", FP32, True),
        ("Granite 4 (Mamba)", "", FP32, True),
    ],
)
def test_records_in_one_step_are_clipped_separately(
    kind, lora, plan, is_batched, tmp_path, sums, monkeypatch
):
    run = PrivateRun.of(tmp_path / "base", kind, SPEC.replace("rank = 2", f"rank = 2{lora}"))
    run = run.with_values("privacy", clip_norm=0.01)
    plain = with_trained_adapters(run.trainer(tmp_path / "a"))
    expected = sum_of_single_records(plain, sums, monkeypatch)
    assert [each.norm().item() for each in sums] == pytest.approx([0.01] * 4, rel=1e-4)

    trainer = with_trained_adapters(run.trainer(tmp_path / "b", plan=plan))
    choose(monkeypatch, CHOSEN[:4])
    trainer.run_slice(1)

    assert (trainer._objective._gradients.rows_max > 1) == is_batched
    assert (sums[-1] - expected).norm() < 1e-3 * expected.norm()


def test_a_layer_that_reorders_its_tokens_gets_one_record_per_pass(run, tmp_path, monkeypatch):
    mlp = transformers.models.llama.modeling_llama.LlamaMLP
    forward = mlp.forward
    monkeypatch.setattr(mlp, "forward", lambda self, x: forward(self, x.transpose(0, 1)).transpose(0, 1))
    assert run.trainer(tmp_path)._objective._gradients.rows_max == 1


def test_a_long_record_moves_the_sum_by_at_most_the_clipping_norm(run, tmp_path, sums, monkeypatch):
    run = run.with_values("data", held_out_share=0.0).with_values("privacy", clip_norm=0.01)
    monkeypatch.setattr(dp_sgd, "poisson_sample", lambda _, count, __: np.arange(count))
    for name, records in {"without": RECORDS, "with": ["secret " * 500, *RECORDS]}.items():
        run.trainer(tmp_path / name, records).run_slice(1)
    assert (sums[1] - sums[0]).norm().item() == pytest.approx(0.01, rel=1e-2)


def test_the_divisor_is_the_expected_batch_whatever_is_sampled(run, tmp_path, sums, monkeypatch):
    trainer = run.with_values("optimizer", clip_norm=1000.0).trainer(tmp_path)
    for numbers in ([1], CHOSEN):
        choose(monkeypatch, numbers)
        report = trainer.run_slice(1)
        assert trainer.last_update.gradient_norm == pytest.approx(sums[-1].norm().item() / 8)
        assert (report.tokens, report.loss) == (8, None)


def test_an_empty_step_is_taken_with_its_full_noise(run, tmp_path, monkeypatch):
    trainer = run.with_values("privacy", clip_norm=3.0).trainer(tmp_path)
    choose(monkeypatch, [])
    before, report = trainer.read().clone(), trainer.run_slice(1)
    deviation = 3.0 * trainer._objective.budget.terms.noise / 8
    assert (report.steps, report.tokens, trainer.privacy.steps) == (1, 8, 1)
    assert trainer.last_update.gradient_norm == pytest.approx(deviation * math.sqrt(len(before)), rel=0.1)
    assert (trainer.read() != before).all()


def test_only_the_record_whose_gradient_is_not_finite_is_left_out(run, tmp_path, sums, monkeypatch):
    run, token = run.with_values("data", held_out_share=0.0), tokenizer().token_to_id("z")
    trainer = with_trained_adapters(run.trainer(tmp_path, ["file z line 7", *RECORDS]))
    trainer.task.model.get_input_embeddings().weight.data[token] = math.nan
    weights = trainer.read().clone()
    for numbers in ([1, 2, 3], [0, 1, 2, 3]):
        choose(monkeypatch, numbers)
        trainer.write(weights)
        assert trainer.run_slice(1).tokens == 8
    assert sums[0].norm() > 0
    assert torch.allclose(sums[1], sums[0], atol=1e-5)
    assert trainer.dropped.count == 0


def test_samples_and_noise_do_not_follow_the_seed_of_the_run(run, tmp_path):
    twins = [run.trainer(tmp_path / name, seed=None) for name in "ab"]
    assert all(each._objective._entropy is os.urandom for each in twins)
    tokens = []
    for trainer in twins:
        torch.manual_seed(0), random.seed(0), np.random.seed(0)
        tokens.append([batch[0].tokens.tolist() for _ in range(10) for batch in trainer._objective.sample()])
        trainer.run_slice(1)
    assert tokens[0] != tokens[1]
    assert not torch.equal(twins[0].read(), twins[1].read())


def test_records_are_sampled_independently():
    entropy = random.Random(0).randbytes
    samples = [poisson_sample(entropy, 50, 0.1) for _ in range(4000)]
    sizes = np.array([len(each) for each in samples])
    assert (sizes.mean(), sizes.var()) == pytest.approx((5, 4.5), rel=0.07)
    assert sizes.min() == 0
    assert np.bincount(np.concatenate(samples)) / 4000 == pytest.approx(0.1, abs=0.02)


def test_a_trainer_samples_at_the_rate_that_it_accounts_for(run, tmp_path):
    trainer = run.trainer(tmp_path)
    rows = [
        sum(
            len(inputs.tokens)
            for inputs, targets in trainer._objective.sample()
            if (targets != IGNORE_INDEX).any()
        )
        for _ in range(300)
    ]
    records = len(trainer.task.private_records.keys)
    assert np.mean(rows) / records == pytest.approx(trainer._objective.budget.terms.rate, rel=0.06)


def test_the_noise_is_gaussian():
    values = torch.full((100_000,), 5.0)
    add_gaussian_noise_(values, random.Random(0).randbytes, 2.0)
    assert scipy.stats.kstest(values.numpy(), scipy.stats.norm(5, 2).cdf).statistic < 0.006
