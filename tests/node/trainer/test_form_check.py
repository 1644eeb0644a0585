"""A member leaves a form of the base model that costs much, remembers that, and warns if it cannot."""

import json
from dataclasses import replace

import pytest
import torch

from benchmarks.memory.models import MODELS, spec_of
from gossamer.node.base import execution_plan
from gossamer.node.base.base import spec_based_on
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.node.trainer.building import TrainerBuilder
from gossamer.node.trainer.protocol import Prepare
from gossamer.node.trainer.resumed_plan import plan_resuming
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner.checks.rounding_cost import Original
from gossamer.training.inner.document_losses import HeldOutScorer
from gossamer.training.inner.initial_weights import trained_shapes, untrained_weights
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec
from tests.training.inner.cards import card
from tests.training.tiny_models import save_model, tokenizer

SPEC = """
name = "rounded"
init = "shared"
model = { kind = "huggingface", context = 16, lora = { rank = 2 } }
data = { source = "text", held_out_bytes = 4096 }
train = { steps = 2, batch = 2 }
"""


def large_offset(model):
    """All logits share an offset, under which bf16 loses their differences."""
    model.model.embed_tokens.weight[:, 0] = 1.0
    model.lm_head.weight[:, 0] = 256.0
    model.lm_head.weight[:20, 0] += 0.875


def outliers(model):
    """They leave the other weights of their blocks no resolution in 4 bits."""
    model.lm_head.weight.mul_(40)
    for layer in model.model.layers:
        layer.mlp.up_proj.weight[0] = 0
        layer.mlp.down_proj.weight.mul_(200)[:, 0] = 1000


async def member(folder, change=None, spec=SPEC, **settings):
    if not (base := folder / "base").exists():
        model = save_model(base, "llama")
        model.config.tie_word_embeddings = False
        model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.clone())
        with torch.no_grad():
            (change or id)(model)
        model.save_pretrained(base)
        (folder / "text.txt").write_text("".join(f"box {n} is in room {n % 7}\n\n" for n in range(3000)))
    spec = await spec_based_on(parse_run_spec(spec), base)
    config = NodeConfig(device="cpu", data_path=folder / "text.txt", **settings)
    builder = TrainerBuilder(
        Prepare(canonical_bytes(spec), config, Home.at(folder / "home"), folder, "ada"), print
    )
    builder.plan(Pretrained.read(base).for_run(spec.model))
    return builder.build(base)


@pytest.fixture(autouse=True)
def fast_in_bf16(monkeypatch):
    monkeypatch.setattr(
        execution_plan,
        "detect_capabilities",
        lambda device: replace(detect_capabilities(device), fast_bf16=True),
    )


def warnings_in(log_entries):
    return [each["event"] for each in log_entries if each["log_level"] == "warning"]


async def test_a_model_that_bf16_suits_stays_in_it(tmp_path):
    assert (await member(tmp_path)).task.base_precision == "bf16"


async def test_a_model_that_bf16_spoils_is_trained_in_fp32_and_checked_once(
    tmp_path, monkeypatch, log_entries
):
    trainer = await member(tmp_path, large_offset)
    assert (trainer.task.base_precision, trainer.precision.dtype) == ("fp32", None)
    assert trained_precision(tmp_path, "cpu") == "fp32"
    monkeypatch.delattr(Original, "of")
    assert (await member(tmp_path)).task.base_precision == "fp32"
    assert not warnings_in(log_entries)


def spoiled_for_digits(model):
    """The same offset, but only after a digit, which the built-in text lacks."""
    large_offset(model)
    model.model.embed_tokens.weight[:, 0] = 0.0
    for layer in model.model.layers:
        layer.self_attn.o_proj.weight[0] = layer.mlp.down_proj.weight[0] = 0.0
    digits = [number for token, number in tokenizer().get_vocab().items() if token[-1].isdigit()]
    model.model.embed_tokens.weight[digits, 0] = 1.0


async def test_rounding_is_also_judged_on_the_text_of_the_run(tmp_path, monkeypatch):
    assert (await member(tmp_path / "own", spoiled_for_digits)).task.base_precision == "fp32"
    monkeypatch.setattr("gossamer.node.trainer.building._held_out_beginnings", lambda *_: [])
    assert (await member(tmp_path / "general", spoiled_for_digits)).task.base_precision == "bf16"


async def test_a_chosen_form_is_kept_with_a_warning(tmp_path, log_entries):
    assert (await member(tmp_path, large_offset, base_precision="bf16")).task.base_precision == "bf16"
    (warning,) = warnings_in(log_entries)
    assert "bf16" in warning
    assert "%" in warning


@pytest.mark.parametrize(
    ("gib", "ram_gib", "costs", "expected"),
    [
        (14, 30, {"nf4": 0.03}, ("nf4", None)),
        (14, 30, {"nf4": 0.3}, ("bf16", "ram")),
        (14, 1, {"nf4": 0.3}, ("nf4", None)),
        (48, 30, {"bf16": 0.3}, ("fp32", None)),
        (14, 60, {"nf4": 0.3, "bf16": 0.3}, ("fp32", "ram")),
        (14, 20, {"nf4": 0.3, "bf16": 0.3}, ("bf16", "ram")),
    ],
)
def test_the_best_form_that_fits_is_taken(tmp_path, monkeypatch, gib, ram_gib, costs, expected):
    monkeypatch.setattr(execution_plan, "measure_cost", lambda *_: (None, None))
    model, machine = json.dumps(MODELS["Llama-3.1-8B"]), card(gib, ram_gib, fast_4bit=True)
    spec = spec_of(context=1024, batch=2)
    plan = plan_resuming(NodeConfig(device="cpu"), spec, model, tmp_path, machine, costs)
    assert (plan.form, plan.stream_from) == expected


async def test_undoing_the_rounding_does_not_count_as_learning(tmp_path):
    def losses(trainer):
        weights = untrained_weights(trainer.spec, trainer.task, trained_shapes(trainer.task), "ada")
        scorer = HeldOutScorer(trainer.task)
        return scorer.losses(weights).mean, scorer.with_scores(weights).mean

    rounded, before = losses(await member(tmp_path, outliers, base_precision="4bit"))
    original, _ = losses(await member(tmp_path, base_precision="fp32"))
    assert abs(rounded - original) > 0.05
    assert before == pytest.approx(original, abs=0.002)
