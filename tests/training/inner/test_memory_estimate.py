"""Estimates are never below the traced peak. ``benchmarks.memory.estimates`` traces whole models."""

import dataclasses

import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.memory import cards
from benchmarks.memory.fake_trace import traced_peak
from benchmarks.memory.models import MODELS, continued_pretraining_spec, spec_of, workload_for
from gossamer.training.devices.speed import Rates
from gossamer.training.inner import muon
from gossamer.training.inner.memory.memory_estimate import memory_needed
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.planner import plan_memory
from gossamer.training.inner.step_cost import step_cost
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.models import LoraSpec
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, WhitenedSpec
from gossamer.training.spec.token_rows import ROWS_MAX, pack_rows
from tests.training.families import FAMILIES

BF16 = MemoryPlan("bf16", "bf16", rows=2)
STREAMED = MemoryPlan("nf4", "bf16", 1, checkpoint_activations=True, stream_from="disk", pass_rows=2)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "rank", "plan", "ratio_max"),
    [
        ("Qwen3-0.6B", 16, MemoryPlan("bf16", "bf16", 2, checkpoint_activations=True, stored_layers=1), 1.15),
        ("Llama-3.1-8B", 16, STREAMED, 1.15),
        ("Qwen3-30B-A3B", 16, BF16, 1.15),
        ("Qwen3-0.6B", None, MemoryPlan("fp32", "bf16", rows=2), 1.15),
        # On CUDA, autocast computes eager attention's softmax in fp32. The trace has it in bf16.
        ("gpt-oss-20b", 16, BF16, 1.3),
    ],
)
def test_estimate_is_slightly_above_the_traced_peak(name, rank, plan, ratio_max):
    config, spec = MODELS[name] | {"num_hidden_layers": 2}, spec_of(rank=rank, whitened=rank is not None)
    estimate = memory_needed(cards.card(24), workload_for(config, spec), plan)
    assert 1 <= estimate / traced_peak(config, spec, plan) <= ratio_max


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "rank", "rows", "optimizer", "plan"),
    [
        pytest.param("Qwen3-8B", 1024, 0, AdamWSpec(), STREAMED, id="evaluation"),
        pytest.param("Qwen3-4B", 16, ROWS_MAX, AdamWSpec(), STREAMED, id="trained rows"),
        pytest.param("Qwen3-0.6B", 512, 8192, WhitenedSpec(), BF16, id="whitening"),
    ],
)
def test_estimate_covers_large_adapters_and_trained_rows(name, rank, rows, optimizer, plan):
    config, spec = MODELS[name] | {"num_hidden_layers": 3}, spec_of(whitened=True)
    lora = LoraSpec(rank=rank, train_rows=pack_rows(range(rows)) if rows else UNSET)
    spec = replace(spec, model=replace(spec.model, lora=lora), optimizer=optimizer)
    estimate = memory_needed(cards.card(24), workload_for(config, spec), plan)
    assert 1 <= estimate / traced_peak(config, spec, plan) <= 1.1


@pytest.mark.parametrize(("name", "size_gb"), [("Qwen3-8B", 24), ("Qwen3-4B", 12)])
def test_continued_pretraining_on_a_billion_tokens_stays_resident(name, size_gb):
    spec = continued_pretraining_spec(MODELS[name], tokens=10**9)
    assert (spec.lora.rank, len(spec.lora.row_ids), spec.model.context) == (128, 8192, 2048)
    assert plan_memory(cards.card(size_gb), workload_for(MODELS[name], spec)).stream_from is None


def test_an_8b_model_can_join_continued_pretraining_with_11_gib_free():
    work = workload_for(MODELS["Qwen3-8B"], continued_pretraining_spec(MODELS["Qwen3-8B"]))
    machine = dataclasses.replace(cards.card(12), memory=11 * cards.GIB)
    assert plan_memory(machine, work).stream_from == "ram"


def test_towers_are_counted_but_not_as_layers(tmp_path):
    FAMILIES["Gemma 3"].save(tmp_path)
    work = workload_of(spec_of(context=16), Pretrained.read(tmp_path).config)
    model = FAMILIES["Gemma 3"].load(tmp_path)
    assert work.parameters == model.num_parameters()
    assert len(work.layers) == model.config.text_config.num_hidden_layers
    assert work.other.total > model.model.vision_tower.num_parameters()


def test_muon_needs_less_memory_and_more_time_than_adamw():
    spec, plan = spec_of(rank=None), MemoryPlan("fp32", "bf16", rows=2)
    config = MODELS["Qwen3-0.6B"] | {"num_hidden_layers": 2}
    with_adamw, with_muon = (
        workload_for(config, each) for each in (spec, replace(spec, optimizer=MuonSpec()))
    )
    saved = memory_needed(cards.card(24), with_adamw, plan) - memory_needed(cards.card(24), with_muon, plan)
    assert saved == 4 * sum(layer.quantizable for layer in with_muon.layers)
    assert step_cost(with_muon, plan, Rates(1)).total_s > step_cost(with_adamw, plan, Rates(1)).total_s


def test_the_operations_of_muon_are_counted_exactly():
    shapes = [(8, 8), (32, 8), (8, 10)]
    with FlopCounterMode(display=False) as counter:
        list(muon.orthogonalise_([torch.ones(shape) for shape in shapes]))
    assert counter.get_total_flops() == muon.operations(shapes, in_bf16=False)


def test_a_gpu_without_fused_attention_stores_the_scores():
    work, card = workload_for(MODELS["Qwen3-0.6B"] | {"num_hidden_layers": 2}, spec_of()), cards.card(24)
    assert memory_needed(dataclasses.replace(card, fuses_attention=False), work, BF16) > memory_needed(
        card, work, BF16
    )
