"""Training all weights with Muon agrees with a plain loop of transformers and torch's optimizers."""

import json
import statistics

import pytest
import torch
import transformers
import trio
from msgspec.structs import replace

from gossamer.node.base.base import spec_based_on
from gossamer.training.spec.run_spec import parse_run_spec
from tests.devices.runs import Run, relative_error
from tests.training.inner.muon_loop import MuonLoop
from tests.training.tiny_models import CONFIGS, save_model

STEPS = 40
SPEC = f"""
name = "pretraining"
model = {{ kind = "huggingface", context = 32 }}
data = {{ source = "jsonl", held_out_bytes = 4096 }}
train = {{ steps = {STEPS}, batch = 2, accumulate = 2 }}
optimizer = {{ kind = "muon", warmup_steps = 5, adamw_learning_rate = 0.01 }}
"""


def make_run(folder, *, tied):
    base, data, config = folder / "base", folder / "data.jsonl", CONFIGS["llama"]()
    save_model(base, "llama")
    config.tie_word_embeddings = tied
    transformers.LlamaForCausalLM(config).save_pretrained(base)
    data.write_text("".join(json.dumps({"text": f"file {n} line {n * n}"}) + "\n" for n in range(1000)))
    return Run(trio.run(spec_based_on, parse_run_spec(SPEC), base), base, data)


@pytest.mark.sweep
@pytest.mark.parametrize("tied", [True, False], ids=["tied", "untied"])
def test_the_loss_is_that_of_a_plain_loop(tmp_path, tied):
    run = make_run(tmp_path, tied=tied)
    trainer, twin, loop = run.trainer("cpu"), run.trainer("cpu"), MuonLoop(run.spec, run.base)
    ours = [trainer.run_slice(1).loss for _ in range(STEPS)]
    plain = [loop.take_step(twin._next_batches()) for _ in range(STEPS)]
    assert statistics.mean(plain[-5:]) < 0.6 * plain[0]
    assert ours == pytest.approx(plain, rel=0.02)
    with torch.no_grad():
        assert relative_error(trainer.task.model.lm_head.weight, loop.model.lm_head.weight) < 0.05


def test_an_untied_head_is_kept_from_muon(tmp_path):
    tied, untied = (make_run(tmp_path / str(each), tied=each).trainer("cpu") for each in (True, False))
    assert len(tied._optimizer.state["muon_momentum"]) == len(untied._optimizer.state["muon_momentum"])
    assert tied.layout.digest != untied.layout.digest


def test_the_rate_and_the_unclipped_gradient_norm_are_reported(tmp_path):
    run = make_run(tmp_path, tied=True)
    trainer = run.trainer("cpu")
    trainer.spec = replace(run.spec, optimizer=replace(run.spec.optimizer, clip_norm=1e-6))
    trainer.run_slice(2)
    assert trainer.last_update.learning_rate == pytest.approx(2 / 5 * run.spec.optimizer.learning_rate)
    assert trainer.last_update.gradient_norm > 0.01
