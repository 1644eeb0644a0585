"""Memory plans fit the device, and a model that cannot fit is rejected with a remedy."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
import transformers

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory_plan import (
    FitError,
    Workload,
    memory_needed,
    out_of_memory_remedy,
    plan_memory,
    workload_of,
)
from gossamer.training.spec.run_spec import RunSpec
from tests.training.tiny_models import spec_of

GIB = 1 << 30
LAPTOP = DeviceCapabilities("cpu", 12 * GIB, fast_bf16=False)
SERVER = DeviceCapabilities("cpu", 256 * GIB, fast_bf16=True)
GPU = DeviceCapabilities("cuda", 24 * GIB, fast_bf16=True)
OLD_GPU = DeviceCapabilities("cuda", 8 * GIB, fast_bf16=False)
T4 = DeviceCapabilities("cuda", 15 * GIB, fast_bf16=False, fast_fp16=True)
MAC = DeviceCapabilities("mps", 24 * GIB, fast_bf16=False)

SMALL = Workload(
    parameters=135_000_000,
    trained=135_000_000,
    layers=30,
    width=576,
    vocabulary=49_152,
    context=512,
    batch=8,
    pretrained=True,
)
ADAPTED = replace(SMALL, trained=4_900_000)
LARGE = Workload(
    parameters=8_000_000_000,
    trained=8_000_000_000,
    layers=32,
    width=4096,
    vocabulary=128_256,
    context=1024,
    batch=8,
    pretrained=True,
)
LARGE_ADAPTED = replace(LARGE, trained=42_000_000)


def test_small_model_needs_no_savings(spec: RunSpec) -> None:
    work = workload_of(spec)
    assert work is not None
    fit = plan_memory(LAPTOP, work)
    assert (fit.rows, fit.base_dtype, fit.autocast) == (spec.train.batch, "fp32", None)
    assert not fit.checkpoint_activations
    assert "compiled" not in fit.summary
    assert "compiled" in plan_memory(LAPTOP, work, compile=True).summary


def test_mlp_needs_no_plan(labelled_spec: RunSpec) -> None:
    assert workload_of(labelled_spec) is None


@pytest.mark.parametrize(
    ("machine", "reduced", "wanted", "held", "autocast"),
    [
        (LAPTOP, True, "auto", "fp32", None),
        (LAPTOP, True, "bf16", "bf16", None),
        (SERVER, True, "auto", "bf16", "bf16"),
        (SERVER, True, "fp32", "fp32", None),
        (GPU, True, "auto", "bf16", "bf16"),
        (GPU, True, "fp32", "fp32", "bf16"),
        (GPU, True, "4bit", "nf4", "bf16"),
        (GPU, False, "auto", "fp32", None),
        (T4, True, "auto", "fp16", "fp16"),
        (T4, True, "fp32", "fp32", "fp16"),
        (T4, True, "bf16", "bf16", None),
        (T4, True, "4bit", "nf4", "fp16"),
        (T4, False, "auto", "fp32", None),
        (OLD_GPU, True, "auto", "fp32", None),
        (MAC, True, "auto", "fp32", None),
        (MAC, True, "bf16", "bf16", None),
    ],
)
def test_frozen_model_uses_the_fastest_dtype(
    machine: DeviceCapabilities, reduced: bool, wanted: str, held: str, autocast: str | None
) -> None:
    fit = plan_memory(machine, ADAPTED, allow_half=reduced, base_precision=wanted)
    assert (fit.base_dtype, fit.autocast) == (held, autocast)
    assert f"frozen in {held}" in fit.summary


def test_full_fine_tuning_uses_fp16_on_a_gpu_without_bf16() -> None:
    plan = plan_memory(T4, SMALL)
    assert (plan.base_dtype, plan.autocast) == ("fp32", "fp16")
    assert "computed in fp16" in plan.summary


@pytest.mark.parametrize(
    ("name", "autocast"),
    [("LlamaForCausalLM", "fp16"), ("Gemma2ForCausalLM", None), ("Gemma3ForCausalLM", None)],
)
def test_models_that_overflow_in_fp16_avoid_it(name: str, autocast: str | None) -> None:
    config = getattr(transformers, name).config_class(
        architectures=[name], num_hidden_layers=1, vocab_size=320
    )
    work = workload_of(spec_of(), config.to_json_string())
    assert plan_memory(T4, work).autocast == autocast
    assert plan_memory(GPU, work).autocast == "bf16"


@pytest.mark.parametrize(
    ("machine", "work"),
    [(MAC, LARGE_ADAPTED), (T4, replace(LARGE_ADAPTED, parameters=4 * 10**9, overflows_in_fp16=True))],
)
def test_a_gpu_stores_the_base_in_bf16_if_fp32_does_not_fit(
    machine: DeviceCapabilities, work: Workload
) -> None:
    plan = plan_memory(machine, work)
    assert (plan.base_dtype, plan.autocast) == ("bf16", None)
    for insisting in ({"base_precision": "fp32"}, {"allow_half": False}):
        with pytest.raises(FitError) as caught:
            plan_memory(machine, work, **insisting)
        assert "base_precision = bf16" in caught.value.fix


@pytest.mark.parametrize(
    ("machine", "work", "remedy"),
    [
        (MAC, ADAPTED, "base_precision = bf16"),
        (T4, ADAPTED, "base_precision = 4bit"),
        (LAPTOP, ADAPTED, "more memory"),
        (GPU, SMALL, "more memory"),
    ],
)
def test_out_of_memory_advice_is_a_saving_that_is_not_yet_in_use(
    machine: DeviceCapabilities, work: Workload, remedy: str
) -> None:
    assert "checkpoint_activations = on" in out_of_memory_remedy(machine.device, plan_memory(machine, work))
    assert remedy in out_of_memory_remedy(
        machine.device, plan_memory(machine, work, checkpoint_activations="on")
    )


def test_full_fine_tuning_ignores_base_precision() -> None:
    assert plan_memory(GPU, SMALL, base_precision="bf16").base_dtype == "fp32"


def test_low_memory_uses_micro_batches_then_checkpointing() -> None:
    long = replace(ADAPTED, context=2048, batch=16)
    seen = []
    for memory in (140, 24, 8, 4):
        machine = DeviceCapabilities("cuda", memory * GIB, fast_bf16=True)
        fit = plan_memory(machine, long)
        seen.append((fit.rows, fit.checkpoint_activations))
        assert memory_needed(machine, long, fit) <= machine.memory
    assert seen == [(16, False), (4, False), (1, False), (1, True)]


def test_cpu_micro_batches_are_no_larger_than_useful() -> None:
    assert [
        plan_memory(SERVER, replace(ADAPTED, context=context)).rows for context in (64, 200, 512, 2048)
    ] == [
        8,
        3,
        1,
        1,
    ]


def test_checkpointing_setting_is_respected() -> None:
    assert plan_memory(GPU, ADAPTED, checkpoint_activations="on").checkpoint_activations
    tight = DeviceCapabilities("cpu", 4 * GIB, fast_bf16=False)
    long = replace(ADAPTED, context=2048)
    assert plan_memory(tight, long).checkpoint_activations
    with pytest.raises(FitError) as caught:
        plan_memory(tight, long, checkpoint_activations="off")
    assert "checkpoint_activations = auto" in caught.value.fix


@pytest.mark.parametrize(
    ("machine", "work", "fix"),
    [
        (GPU, LARGE, "adapters"),
        (replace(MAC, memory=28 * GIB), LARGE, "adapters"),
        (replace(GPU, memory=12 * GIB), LARGE, "base_precision = 4bit"),
        (replace(GPU, memory=12 * GIB), LARGE_ADAPTED, "base_precision = 4bit"),
        (LAPTOP, LARGE, "smaller model"),
        (LAPTOP, LARGE_ADAPTED, "smaller model"),
        (replace(LAPTOP, memory=GIB), replace(ADAPTED, context=8192), "model.context = "),
        (LAPTOP, replace(LARGE, parameters=10**9, trained=10**9, width=2048, layers=16), "adapters"),
    ],
)
def test_oversized_model_is_rejected_with_a_remedy(
    machine: DeviceCapabilities, work: Workload, fix: str
) -> None:
    with pytest.raises(FitError) as caught:
        plan_memory(machine, work)
    assert fix in caught.value.fix
    assert "GiB" in caught.value.what


def test_a_recommended_context_fits() -> None:
    machine, long = replace(LAPTOP, memory=GIB), replace(ADAPTED, context=8192)
    with pytest.raises(FitError) as caught:
        plan_memory(machine, long)
    context = int(caught.value.fix.partition("model.context = ")[2].split()[0])
    assert plan_memory(machine, replace(long, context=context)).rows >= 1


def test_4_bits_do_not_shrink_fused_experts() -> None:
    config = transformers.Qwen3MoeConfig(architectures=["Qwen3MoeForCausalLM"], num_hidden_layers=2)
    work = replace(workload_of(spec_of(), config.to_json_string()), trained=1000)
    experts = 2 * config.num_experts * 3 * config.hidden_size * config.moe_intermediate_size
    assert work.unquantized == pytest.approx(experts, rel=0.01)
    assert memory_needed(GPU, work, plan_memory(GPU, work, base_precision="4bit")) > 2 * experts


def test_4_bits_are_for_nvidia_gpus() -> None:
    with pytest.raises(FitError, match=r"4-bit .* cpu"):
        plan_memory(LAPTOP, ADAPTED, base_precision="4bit")


def test_built_in_gpt_fits_at_the_longest_context(spec: RunSpec) -> None:
    model = msgspec.structs.replace(spec.model, context=65536)
    work = workload_of(msgspec.structs.replace(spec, model=model))
    assert work is not None
    assert plan_memory(LAPTOP, work).rows >= 1
