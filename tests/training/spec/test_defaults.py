"""New runs are sound specs, for a model from nothing and for one that was trained before."""

from __future__ import annotations

from typing import Literal

import pytest
from msgspec import UNSET

from gossamer.training.spec.defaults import TOKENS_PER_STEP, default_run, fine_tuning_run, tuning_context
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import (
    RunSpec,
    canonical_bytes,
    parse_run_spec,
    run_id,
    spec_as_toml,
    spec_from_bytes,
)
from gossamer.training.spec.sections import AdamWSpec, JsonlDataSpec, MuonSpec, TextDataSpec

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
def test_a_new_run_survives_a_file_and_the_network(spec: RunSpec) -> None:
    assert parse_run_spec(spec_as_toml(spec)) == spec
    assert run_id(spec_from_bytes(canonical_bytes(spec))) == run_id(spec)
    assert spec.init == "shared"
    assert spec.train.steps % spec.exchange.every_steps == 0


def test_models_from_nothing_learn_with_muon_and_files_that_say_nothing_still_mean_adamw() -> None:
    assert isinstance(default_run("new").optimizer, MuonSpec)
    assert parse_run_spec('name = "old"').optimizer == AdamWSpec()


def test_adapters_learn_faster_than_whole_models() -> None:
    whole, adapted = (tuned("a", model) for model in (MODEL, ADAPTED))
    assert whole.model.lora is UNSET
    assert whole.optimizer.learning_rate < adapted.optimizer.learning_rate


@pytest.mark.parametrize(("context", "batch"), [(8, 256), (512, 4), (1024, 2), (65536, 1)])
def test_a_step_reads_as_many_tokens_whatever_the_context(context: int, batch: int) -> None:
    model = HuggingFaceSpec(name="some/model", context=context)
    train = tuned("a", model).train
    assert train.batch == batch
    assert train.batch * context == max(context, TOKENS_PER_STEP)


def test_the_data_are_of_the_kind_asked_for() -> None:
    assert isinstance(tuned("a", MODEL).data, TextDataSpec)
    assert isinstance(tuned("a", MODEL, "jsonl").data, JsonlDataSpec)


def test_a_processor_is_given_less_to_do_the_larger_the_model() -> None:
    small, large, huge = (
        tuned("a", MODEL, parameters=size, accelerated=False).train for size in (10**7, 10**8, 10**10)
    )
    assert small.steps > large.steps > huge.steps > 0
    assert large.batch * 512 < TOKENS_PER_STEP


def test_a_context_is_one_that_the_model_knows() -> None:
    assert tuning_context(64, accelerated=True) == 64
    assert tuning_context(None, accelerated=True) > tuning_context(100_000, accelerated=False)


def test_larger_models_learn_more_slowly() -> None:
    small, large = (tuned("a", MODEL, parameters=size).optimizer.learning_rate for size in (10**8, 10**9))
    assert small > large
