"""Memory plans fit the device, and a model that cannot fit is rejected with a remedy."""

from dataclasses import replace
from functools import cache

import msgspec
import pytest
import transformers

from benchmarks.memory.models import FOUR_BIT, MODELS, continued_pretraining_spec, spec_of, workload_for
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_estimate import host_memory_needed, memory_needed, streamed_bytes
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan, out_of_memory_remedy
from gossamer.training.inner.planner import MEMORY_SHARE, Preferences, plan_memory
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.spec.run_spec import RunSpec
from tests.training.inner.cards import GIB, GPU, card

LAPTOP = DeviceCapabilities("cpu", 12 * GIB, fast_bf16=False)
SERVER = DeviceCapabilities("cpu", 256 * GIB, fast_bf16=True)
OLD_GPU = DeviceCapabilities("cuda", 8 * GIB, fast_bf16=False)
T4 = DeviceCapabilities("cuda", 15 * GIB, fast_bf16=False, fast_fp16=True)
MAC = DeviceCapabilities("mps", 24 * GIB, fast_bf16=False)

SMALL = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "tie_word_embeddings": True}
SMALL |= {"num_hidden_layers": 30, "hidden_size": 576, "intermediate_size": 1536, "num_attention_heads": 9}
SMALL |= {"num_key_value_heads": 3, "vocab_size": 49_152}
CONFIGS = {
    "135M": SMALL,
    "4B": MODELS["Qwen3-4B"],
    "8B": MODELS["Llama-3.1-8B"],
    "MoE": MODELS["Qwen3-30B-A3B"],
    "70B": MODELS["Llama-3.1-70B"],
}


@cache
def adapted(name: str) -> Workload:
    return workload_for(CONFIGS[name], spec_of(context=512 if name == "135M" else 1024, batch=8))


def whole(name: str) -> Workload:
    return replace(adapted(name), trained=adapted(name).parameters)


def plan(machine: DeviceCapabilities, work: Workload, **settings) -> MemoryPlan:
    result = plan_memory(machine, work, Preferences(**settings))
    assert memory_needed(machine, work, result) <= MEMORY_SHARE * machine.memory
    if result.stream_from == "ram":
        assert host_memory_needed(work, result) <= machine.host_memory
    return result


def refusal(machine: DeviceCapabilities, work: Workload, **settings) -> FitError:
    with pytest.raises(FitError) as caught:
        plan(machine, work, **settings)
    assert "GiB" in caught.value.what
    return caught.value


def test_small_model_needs_no_savings(spec: RunSpec) -> None:
    work = workload_of(spec)
    assert work.parameters == spec.model.parameters
    fit = plan(LAPTOP, work)
    assert (fit.rows, fit.base_dtype, fit.autocast) == (spec.train.batch, "fp32", None)
    assert not fit.checkpoint_activations


def test_mlp_needs_no_plan(labelled_spec: RunSpec) -> None:
    assert workload_of(labelled_spec) is None


@pytest.mark.parametrize(
    ("machine", "reduced", "wanted", "held", "autocast"),
    [
        (LAPTOP, True, "auto", "fp32", None),
        (LAPTOP, True, "bf16", "bf16", None),
        (LAPTOP, True, "4bit", "nf4", None),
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
    fit = plan(machine, adapted("135M"), allow_half=reduced, base_precision=wanted)
    assert (fit.base_dtype, fit.autocast, fit.stream_from) == (held, autocast, None)
    assert f"frozen in {held}" in fit.summary


def test_full_fine_tuning_uses_fp16_on_a_gpu_without_bf16() -> None:
    fit = plan(T4, whole("135M"))
    assert (fit.base_dtype, fit.autocast) == ("fp32", "fp16")
    assert "computed in fp16" in fit.summary


@pytest.mark.parametrize(
    ("name", "autocast"),
    [("LlamaForCausalLM", "fp16"), ("Gemma2ForCausalLM", None), ("Gemma3ForCausalLM", None)],
)
def test_models_that_overflow_in_fp16_avoid_it(name: str, autocast: str | None) -> None:
    config = getattr(transformers, name).config_class(
        architectures=[name], num_hidden_layers=1, vocab_size=320
    )
    work = workload_of(spec_of(rank=None), config.to_json_string())
    assert plan(T4, work).autocast == autocast
    assert plan(GPU, work).autocast == "bf16"


@pytest.mark.parametrize(("machine", "name"), [(MAC, "8B"), (T4, "4B")])
def test_a_gpu_stores_the_base_in_bf16_if_fp32_does_not_fit(machine: DeviceCapabilities, name: str) -> None:
    work = replace(adapted(name), overflows_in_fp16=True)
    fit = plan(machine, work)
    assert (fit.base_dtype, fit.autocast, fit.stream_from) == ("bf16", None, None)
    for insisting in ({"base_precision": "fp32"}, {"allow_half": False}):
        fit = plan(machine, work, **insisting)
        assert (fit.base_dtype, fit.stream_from) == ("fp32", "disk")


@pytest.mark.parametrize(
    ("machine", "work", "remedy"),
    [
        (MAC, adapted, "base_precision = bf16"),
        (T4, adapted, "base_precision = 4bit"),
        (LAPTOP, adapted, "more memory"),
        (GPU, whole, "more memory"),
    ],
)
def test_out_of_memory_advice_is_a_saving_that_is_not_yet_in_use(machine, work, remedy: str) -> None:
    assert remedy in out_of_memory_remedy(machine.device, plan(machine, work("135M")))


def test_full_fine_tuning_ignores_the_settings_for_a_frozen_base() -> None:
    fit = plan(GPU, whole("135M"), base_precision="bf16", base_streaming="disk")
    assert (fit.base_dtype, fit.stream_from) == ("fp32", None)


def test_low_memory_uses_micro_batches_then_checkpointing() -> None:
    long = replace(adapted("135M"), context=2048, batch=16)
    fits = [plan(card(memory), long) for memory in (140, 12, 4, 1.3)]
    seen = [(fit.rows, fit.checkpoint_activations) for fit in fits]
    assert seen == [(16, False), (8, False), (2, False), (1, True)]


@pytest.mark.parametrize("memory_gib", [19, 19.5, 20])
def test_only_as_many_layers_are_checkpointed_as_memory_requires(memory_gib: float) -> None:
    machine, work = card(memory_gib), replace(adapted("8B"), context=1024, movable_state=0)
    fit = plan(machine, work)
    one_more = replace(fit, stored_layers=fit.stored_layers + 1)
    budget = MEMORY_SHARE * machine.memory
    assert memory_needed(machine, work, fit) <= budget < memory_needed(machine, work, one_more)
    assert f"activation checkpointing in {32 - fit.stored_layers} of 32 layers" in fit.summary
    assert plan(machine, work, checkpoint_activations="on").stored_layers == 0
    assert plan(machine, work, fast_paths=False).stored_layers < fit.stored_layers


def test_cpu_micro_batches_are_no_larger_than_useful() -> None:
    rows = [plan(SERVER, replace(adapted("135M"), context=context)).rows for context in (64, 200, 512, 2048)]
    assert rows == [8, 3, 1, 1]


def test_checkpointing_setting_is_respected() -> None:
    assert plan(GPU, adapted("135M"), checkpoint_activations="on").checkpoint_activations
    tight, long = replace(LAPTOP, memory=3 * GIB), replace(adapted("135M"), context=2048)
    assert plan(tight, long).checkpoint_activations
    assert "checkpoint_activations = auto" in refusal(tight, long, checkpoint_activations="off").fix


@pytest.mark.parametrize(
    ("machine", "name", "dtype", "source"),
    [
        (card(24, fast_4bit=True), "8B", "bf16", None),
        (card(12, fast_4bit=True), "8B", "nf4", None),
        (card(12), "8B", "bf16", "ram"),
        (card(12, ram_gib=4), "8B", "bf16", "disk"),
        (card(24, 64, fast_4bit=True), "MoE", "bf16", "ram"),
        (card(24, 256, fast_4bit=True), "70B", "bf16", "ram"),
        (card(24, 40, fast_4bit=True), "70B", "nf4", "ram"),
        (card(24, 16, fast_4bit=True), "70B", "bf16", "disk"),
        (replace(MAC, memory=12 * GIB), "8B", "bf16", "disk"),
        (LAPTOP, "8B", "fp32", "disk"),
    ],
)
def test_the_fastest_form_that_fits_is_chosen(machine, name, dtype, source) -> None:
    fit = plan(machine, adapted(name))
    assert (fit.base_dtype, fit.stream_from) == (dtype, source)


def test_streaming_shares_one_pass_per_step_and_keeps_as_many_layers_as_fit() -> None:
    machine, work = card(12), replace(adapted("8B"), batch=2, accumulate=2)
    fit = plan(machine, work)
    assert (fit.rows, fit.pass_rows, fit.checkpoint_activations) == (1, 4, True)
    one_more = replace(fit, resident_layers=fit.resident_layers + 1)
    assert memory_needed(machine, work, one_more) > MEMORY_SHARE * machine.memory
    assert f"{32 - fit.resident_layers} of 32 layers streamed from RAM, 4,096 tokens per pass" in fit.summary


@pytest.mark.parametrize(
    ("name", "method", "share"), [("gpt-oss-20b", "mxfp4", 0.29), ("Qwen3-8B", "fp8", 0.5)]
)
def test_streamed_layers_are_as_small_as_in_their_checkpoint(name: str, method: str, share: float) -> None:
    config, streamed = (
        MODELS[name] | {"num_hidden_layers": 2},
        MemoryPlan("bf16", "bf16", 1, stream_from="ram"),
    )
    packed, plain = (
        streamed_bytes(workload_for(config | {"quantization_config": each}, spec_of()), streamed)
        for each in ({"quant_method": method}, None)
    )
    assert packed / plain == pytest.approx(share, abs=0.01)


def test_a_step_that_is_too_large_for_one_pass_is_divided_evenly() -> None:
    fit = plan(card(8), replace(adapted("8B"), batch=8, accumulate=4))
    assert fit.pass_rows in (4, 7, 8, 11, 16)


def test_streaming_setting_is_respected() -> None:
    for source in ("ram", "disk"):
        fit = plan(GPU, adapted("135M"), base_streaming=source)
        assert (fit.stream_from, fit.resident_layers) == (source, 0)
    fit = plan(card(12, fast_4bit=True), adapted("8B"), base_streaming="disk")
    assert (fit.base_dtype, fit.stream_from) == ("bf16", "disk")
    assert fit.resident_layers > 0
    assert "base_streaming = auto" in refusal(card(12), adapted("8B"), base_streaming="off").fix
    assert "of RAM is free" in refusal(card(12, ram_gib=4), adapted("8B"), base_streaming="ram").why


def test_a_quantized_checkpoint_stays_in_4_bits_except_for_the_layers_that_it_skips() -> None:
    config = MODELS["Llama-3.1-8B"] | {"num_hidden_layers": 2}
    skipping = FOUR_BIT["quantization_config"] | {"llm_int8_skip_modules": ["model.layers.1.mlp"]}
    work = workload_for(config | {"quantization_config": skipping}, spec_of())
    assert plan(SERVER, work).base_dtype == "nf4"
    assert work.layers[0].quantizable - work.layers[1].quantizable == 3 * 4096 * 14_336


@pytest.mark.parametrize("prefix", ["model.language_model", "language_model.model"])
def test_skipped_layers_may_have_their_older_names(prefix: str) -> None:
    config = {"model_type": "gemma3", "architectures": ["Gemma3ForConditionalGeneration"]}
    config |= {"text_config": {"num_hidden_layers": 2}, "vision_config": {"num_hidden_layers": 1}}
    skipping = FOUR_BIT["quantization_config"] | {"llm_int8_skip_modules": [f"{prefix}.layers.1.mlp"]}
    first, second = workload_for(config | {"quantization_config": skipping}, spec_of()).layers
    assert first.quantizable > second.quantizable > 0


@pytest.mark.parametrize(
    ("machine", "work", "name", "fix"),
    [
        (GPU, whole, "8B", "adapters (LoRA)"),
        (LAPTOP, whole, "8B", "adapters (LoRA)"),
        (card(11, ram_gib=64), adapted, "70B", "base_precision = 4bit"),
        (card(11, ram_gib=16), adapted, "70B", "a checkpoint that is in 4 bits"),
        (card(4), adapted, "70B", "smaller model"),
        (replace(LAPTOP, memory=2 * GIB), whole, "8B", "smaller model"),
    ],
)
def test_oversized_model_is_rejected_with_a_remedy(machine, work, name: str, fix: str) -> None:
    assert fix in refusal(machine, replace(work(name), movable_state=0)).fix


def test_a_recommended_context_fits() -> None:
    machine, long = replace(LAPTOP, memory=3 * GIB // 2), replace(adapted("135M"), context=16_384)
    context = int(refusal(machine, long).fix.partition("model.context = ")[2].split()[0])
    assert plan(machine, replace(long, context=context)).rows >= 1


def test_4_bits_shrink_neither_fused_experts_nor_embeddings() -> None:
    four_bit = MemoryPlan("nf4", "bf16", rows=1, checkpoint_activations=True)
    assert memory_needed(GPU, adapted("MoE"), four_bit) > 2 * 48 * 128 * 3 * 2048 * 768
    assert (adapted("8B").other.total, adapted("8B").other.quantizable) == (2 * 128_256 * 4096 + 4096, 0)


def test_built_in_gpt_fits_at_the_longest_context(spec: RunSpec) -> None:
    model = msgspec.structs.replace(spec.model, context=65536)
    assert plan(LAPTOP, workload_of(msgspec.structs.replace(spec, model=model))).rows >= 1


def test_counts_that_differ_between_layers_are_read() -> None:
    config = transformers.CONFIG_MAPPING["dots3_note_text"](architectures=["Dots3NoteForCausalLM"])
    heads = {layer.num_attention_heads for layer in config.per_layer_config}
    assert len(heads) > 1
    assert workload_of(spec_of(), config.to_json_string()).heads == max(heads)


def test_streaming_experts_through_shared_memory_needs_room_to_fuse_them() -> None:
    work, streamed = adapted("MoE"), MemoryPlan("bf16", "bf16", 1, True, stream_from="disk")
    extra = memory_needed(SERVER, work, streamed) - memory_needed(
        SERVER, replace(work, has_experts=False), streamed
    )
    assert extra > 2 * work.layers[0].total


def test_a_home_that_moves_to_a_cpu_with_bf16_keeps_its_precision():
    dtypes = [
        plan_memory(SERVER, adapted("135M"), Preferences(earlier_dtype=earlier)).base_dtype
        for earlier in (None, "fp32")
    ]
    assert dtypes == ["bf16", "fp32"]


def test_qwen3_5_gets_4_bits_only_if_16_would_be_streamed_from_disk():
    text = {"model_type": "qwen3_5_text", "architectures": ["Qwen3_5ForCausalLM"]}
    work, small = workload_for(text, spec_of(context=1024, batch=8)), card(16, fast_4bit=True)
    assert plan(small, replace(work, is_harmed_by_4_bits=False)).base_dtype == "nf4"
    assert (plan(small, work).base_dtype, plan(small, work).stream_from) == ("bf16", "ram")
    assert plan(replace(small, host_memory=2 * GIB), work).base_dtype == "nf4"
    assert plan(small, work, earlier_dtype="nf4").base_dtype == "nf4"


@pytest.fixture(scope="module")
def teaching():
    return workload_for(MODELS["Qwen3-8B"], continued_pretraining_spec(MODELS["Qwen3-8B"]))


def modern(gib, ram_gib=28, **rates):
    machine = card(gib, ram_gib, fast_4bit=True, fast_8bit=True)
    return replace(machine, rates=replace(machine.rates, **rates))


@pytest.mark.parametrize(
    ("machine", "dtype", "source"),
    [
        (modern(80), "int8", None),
        (modern(80, formats={"int8": 1.12}), "bf16", None),
        (modern(23), "int8", None),
        (modern(15), "int8", None),
        (modern(15, formats={"int8": 1.12}), "int8", None),
        (modern(15, formats={"int8": 0.9}), "nf4", None),
        (modern(15, formats={"int8": 0.0}), "nf4", None),
        (card(15, fast_4bit=True), "nf4", None),
        (modern(12), "int8", "ram"),
        (modern(12, upload_bytes_per_s=1e9), "nf4", None),
    ],
)
def test_8_bits_are_chosen_where_they_are_faster_and_replace_4_where_they_fit(
    teaching, machine, dtype, source
):
    fit = plan(machine, teaching, compiles=True)
    assert (fit.base_dtype, fit.stream_from) == (dtype, source)


@pytest.mark.parametrize("earlier", ["bf16", "int8", "nf4"])
def test_a_resumed_run_keeps_its_format(teaching, earlier):
    for speed in (0.9, 2.5):
        assert (
            plan(modern(80, formats={"int8": speed}), teaching, earlier_dtype=earlier).base_dtype == earlier
        )


def test_the_optimizer_state_moves_to_the_host_only_if_that_pays_and_fits(teaching):
    assert not plan(modern(80), teaching).state_on_host
    fit = plan(modern(15), teaching)
    assert fit.state_on_host
    assert "the optimizer's state in RAM" in fit.summary
    assert (
        memory_needed(GPU, teaching, replace(fit, state_on_host=False)) - memory_needed(GPU, teaching, fit)
        > 2 * GIB
    )
    assert not plan(modern(15, ram_gib=9), teaching).state_on_host


def test_steps_without_gradients_get_no_format_that_rounds_its_inputs():
    assert plan(modern(12), adapted("8B")).base_dtype == "int8"
    assert plan(modern(12), adapted("8B"), forward_only=True).base_dtype == "nf4"
