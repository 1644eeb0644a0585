"""The generated run specs are valid, both for training from scratch and for fine-tuning."""

from typing import Literal

import pytest
import torch
from msgspec import UNSET

from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.spec.defaults import (
    TOKENS_PER_STEP,
    default_run,
    fine_tuning_run,
    for_strangers,
)
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    canonical_bytes,
    parse_run_spec,
    run_id,
    spec_as_toml,
    spec_from_bytes,
)
from gossamer.training.spec.sections import JsonlDataSpec, MuonSpec, TextDataSpec

MODEL = HuggingFaceSpec(name="some/model", context=512)
ADAPTED = HuggingFaceSpec(name="some/model", context=512, lora=LoraSpec())


def tuned(
    name: str,
    model: HuggingFaceSpec,
    source: Literal["text", "jsonl"] = "text",
    *,
    parameters: int = 10**8,
    accelerated: bool = True,
) -> RunSpec:
    return fine_tuning_run(name, model=model, source=source, parameters=parameters, accelerated=accelerated)


@pytest.mark.parametrize(
    "spec",
    [
        default_run("new"),
        tuned("tuned", MODEL),
        tuned("adapted", ADAPTED, "jsonl"),
    ],
    ids=lambda spec: spec.name,
)
def test_generated_spec_round_trips_through_toml_and_cbor(spec: RunSpec) -> None:
    assert parse_run_spec(spec_as_toml(spec)) == spec
    assert run_id(spec_from_bytes(canonical_bytes(spec))) == run_id(spec)
    assert spec.init == "shared"
    assert spec.train.steps % spec.exchange.every_steps == 0


def test_new_runs_use_muon():
    assert isinstance(default_run("new").optimizer, MuonSpec)
    assert isinstance(parse_run_spec('name = "written"').optimizer, MuonSpec)


def test_adapters_get_a_higher_learning_rate_than_full_tuning() -> None:
    full, adapted = (tuned("a", model) for model in (MODEL, ADAPTED))
    assert full.model.lora is UNSET
    assert full.optimizer.learning_rate < adapted.optimizer.learning_rate


@pytest.mark.parametrize(("context", "batch"), [(8, 256), (512, 4), (1024, 2), (65536, 1)])
def test_tokens_per_step_do_not_depend_on_the_context(context: int, batch: int) -> None:
    model = HuggingFaceSpec(name="some/model", context=context)
    train = tuned("a", model).train
    assert train.batch == batch
    assert train.batch * context == max(context, TOKENS_PER_STEP)


def test_source_selects_the_data_section() -> None:
    assert isinstance(tuned("a", MODEL).data, TextDataSpec)
    assert isinstance(tuned("a", MODEL, "jsonl").data, JsonlDataSpec)


def test_learning_rate_is_left_to_the_models_weights() -> None:
    small, large = (tuned("a", MODEL, parameters=size).optimizer for size in (10**8, 10**9))
    assert small == large
    assert small.scale_with_weights is True


def test_public_run_trains_adapters_with_the_fine_tuning_defaults_of_adamw():
    text = 'name = "a"\nmodel = { kind = "huggingface", name = "some/model", lora = {} }\n'
    default, adamw = parse_run_spec(text), parse_run_spec(text + 'optimizer.kind = "adamw"')
    assert for_strangers(default).optimizer == adamw.optimizer != default.optimizer


def test_public_run_makes_up_for_what_nf2_removes_from_a_sum() -> None:
    outer = for_strangers(default_run("public")).outer
    codec, values = (
        UPDATE_CODECS[outer.wire],
        torch.randn(1 << 16, generator=torch.Generator().manual_seed(1)),
    )
    applied = outer.rate * codec.decode(codec.encode(values), len(values))
    assert float(applied @ values / (values @ values)) == pytest.approx(1.0, abs=0.01)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("recipe = 6", "stewards need merge.newcomers"),
        ('recipe = 6\nmerge.newcomers = "earned"\nschedule.preset = "every"', "the adaptive schedule"),
    ],
)
def test_stewards_need_the_rules_of_a_public_run(keys, problem):
    with pytest.raises(SpecError, match=problem):
        parse_run_spec(f'name = "ours"\nstewards = ["12D3KooW{"A" * 44}"]\n{keys}')
