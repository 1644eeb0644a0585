"""Each kind of run trains at full size within its planned memory, and without any fallback."""

import math

import pytest
import torch
from msgspec.structs import replace
from torch._dynamo.output_graph import OutputGraph

from benchmarks.memory import cards
from benchmarks.memory.models import MODELS, SMOLLM2_360M, continued_pretraining_spec
from benchmarks.throughput.pretraining_estimate import SizedRun
from gossamer.node.trainer.compiling import keep_compiled_code
from gossamer.training.devices import pinning
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.inner import batch_runner
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.formats.table import FORMATS, speeds_on
from gossamer.training.models.forward import packed_attention
from gossamer.training.models.forward.packed_attention import Documents
from gossamer.training.one_byte.calibration import calibrate
from gossamer.training.one_byte.subspace import Subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.spec.defaults import adapters_of_rank, fine_tuning_run, private_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from tests.cuda.members import CUDA, host_waits, member_of

QWEN3_1_7B = MODELS["Qwen3-0.6B"] | {"hidden_size": 2048, "intermediate_size": 6144}
WAITS_PER_STEP_MAX = 8
"""Beyond one for each micro-batch. They read the step's loss, and in fp16 check its gradient."""


def fine_tuning(*, has_adapters=True, one_byte=False):
    model = HuggingFaceSpec(context=1024, **({"lora": LoraSpec()} if has_adapters else {}))
    return fine_tuning_run(
        "cuda", model=model, source="jsonl", parameters=1, accelerated=True, one_byte=one_byte
    )


def test_pretraining(card, tmp_path, log_entries):
    run = SizedRun.of()
    member = member_of(run.spec, run.config, tmp_path, compile=card.can_compile)
    member.train_and_merge()

    has_bf16 = card.capability >= 80
    assert member.plan.autocast == ("bf16" if has_bf16 else "fp16" if card.capability >= 70 else None)
    assert member.trainer.compilation.is_on == card.can_compile
    kernels = {entry["kernel"] for entry in log_entries if "kernel" in entry}
    fixed = "flex_attention" if card.is_on_windows else "flash_attention"
    assert kernels == {fixed if has_bf16 else "efficient_attention"}

    train, before = member.trainer.spec.train, host_waits()
    member.trainer.run_slice(1)
    micro_batches = train.accumulate * train.batch / member.plan.rows
    assert host_waits() - before <= micro_batches + WAITS_PER_STEP_MAX


def test_fine_tuning_all_weights(card, tmp_path):
    config = SMOLLM2_360M if card.free_gib > 10 else SMOLLM2_360M | {"num_hidden_layers": 20}
    member_of(fine_tuning(has_adapters=False), config, tmp_path).train_and_merge()


def test_the_estimate_includes_the_activations_of_an_evaluation(tmp_path):
    """In fp32 and with checkpointing, a step needs less memory than the evaluation of a merge."""
    spec = fine_tuning(has_adapters=False)
    spec = replace(spec, train=replace(spec.train, batch=1, precision="fp32"))
    member_of(
        spec, SMOLLM2_360M | {"num_hidden_layers": 20}, tmp_path, checkpoint_activations="on"
    ).train_and_merge()


@pytest.mark.timeout(1800)  # It compiles a model of full size.
def test_large_adapters_on_a_4_bit_base(card, tmp_path):
    config = (
        MODELS["Qwen3-8B"] if card.free_gib > 20 else MODELS["Qwen3-4B"] if card.free_gib > 10 else QWEN3_1_7B
    )
    spec = continued_pretraining_spec(config)
    spec = replace(spec, train=replace(spec.train, batch=2, accumulate=1))  # Two micro-batches are enough.
    member = member_of(spec, config, tmp_path, base_precision="4bit", compile=card.can_compile)
    member.train_and_merge()
    assert member.trainer.compilation.is_on == card.can_compile
    assert (member.plan.base_dtype, member.plan.stream_from) == ("nf4", None)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("size_gb", [24, 16, 12])
def test_the_teaching_job_chooses_8_bits_and_stays_within_the_card(card, tmp_path, size_gb):
    if card.free_gib < 20:
        pytest.skip("the largest card stands in for all three")
    spec = continued_pretraining_spec(MODELS["Qwen3-8B"])
    spec = replace(spec, train=replace(spec.train, batch=4, accumulate=1))
    free = cards.card(size_gb).memory
    member = member_of(spec, MODELS["Qwen3-8B"], tmp_path, memory_bytes_max=free, compile=None)
    torch.cuda.set_per_process_memory_fraction(min(1.0, free / torch.cuda.mem_get_info()[1]))
    try:
        member.train_and_merge()
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    assert (member.plan.base_dtype, member.plan.stream_from) == ("int8", "ram" if size_gb == 12 else None)
    assert member.trainer.compilation.is_on == (size_gb > 12)


def test_one_graph_serves_a_layer_for_any_documents(card, tmp_path, monkeypatch):
    if not card.can_compile or card.capability < 80:
        pytest.skip("it needs Triton, and FlashAttention or FlexAttention")
    config, spec = SMOLLM2_360M | {"num_hidden_layers": 2}, fine_tuning()
    spec = replace(spec, train=replace(spec.train, batch=1, accumulate=1))
    torch._dynamo.utils.counters.clear()
    code, compile_graph = [], OutputGraph.call_user_compiler
    monkeypatch.setattr(
        OutputGraph,
        "call_user_compiler",
        lambda own, graph, *rest: code.append(graph.code) or compile_graph(own, graph, *rest),
    )
    trainer = member_of(spec, config, tmp_path, base_precision="8bit", compile=True).trainer
    assert not torch._dynamo.utils.counters["graph_break"]
    assert {"flex_attention" in each for each in code} >= {card.is_on_windows}
    assert not any("sort" in each for each in code)
    counts, lengths_of, set_stance = set(), packed_attention.document_lengths, torch.compiler.set_stance
    monkeypatch.setattr(
        packed_attention, "document_lengths", lambda rows: counts.add(len(found := lengths_of(rows))) or found
    )
    monkeypatch.setattr(torch.compiler, "set_stance", lambda _: set_stance("fail_on_recompile"))
    assert trainer.run_slice(5).steps == 5
    assert trainer.graphs.is_on
    trainer.graphs.turn_off()
    trainer.run_slice(30)
    assert trainer.compilation.is_on
    assert counts >= {1, 2, 3}


@pytest.mark.parametrize("name", FORMATS)
def test_a_quantized_layer_answers_without_its_decoded_matrix(card, name, tmp_path):
    if name not in speeds_on(detect_capabilities(CUDA)):
        pytest.skip("the card has no kernels for it")
    keep_compiled_code(tmp_path)
    plain = torch.nn.Linear(4096, 4096, bias=False, device="meta")
    layer = FrozenLinear.replacing(plain, FORMATS[name]).to_empty(device="cuda")
    token = torch.ones(1, 1, 4096, dtype=torch.float16, device="cuda")
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    with torch.no_grad():
        assert layer(token).shape == token.shape
    assert torch.cuda.max_memory_allocated() - before < 4096**2


def test_a_sliding_window_needs_no_dense_mask(card, tmp_path, monkeypatch):
    config = SMOLLM2_360M | {"num_hidden_layers": 2, "sliding_window": 8}
    config |= {"model_type": "mistral", "architectures": ["MistralForCausalLM"]}
    member, masks, build = member_of(fine_tuning(), config, tmp_path), [], Documents.__init__

    def counting(self, lengths, offsets, row_length, dense_mask, window, blocks=None):
        build(
            self, lengths, offsets, row_length, lambda: masks.append(window) or dense_mask(), window, blocks
        )

    monkeypatch.setattr(Documents, "__init__", counting)
    member.train_and_merge()
    assert set(masks) == (set() if card.capability >= 80 else {8})


@pytest.mark.parametrize("source", ["ram", "disk"])
def test_streamed_layers(card, tmp_path, source, monkeypatch):
    monkeypatch.setattr(pinning, "WINDOWS_SHARE_MAX", math.inf)  # It is a share of this machine's RAM.
    config = MODELS["Qwen3-14B" if card.free_gib > 20 else "Qwen3-8B"]
    member = member_of(fine_tuning(), config, tmp_path, base_streaming=source)
    member.train_and_merge()
    assert member.plan.stream_from == source


def test_differential_privacy(card, tmp_path, log_entries):
    """Comparisons hold on this device, so the probe of the records' gradients passes."""
    spec = private_run("cuda", model=HuggingFaceSpec(context=1024, lora=adapters_of_rank(8)), epsilon=8.0)
    spec = replace(spec, train=replace(spec.train, batch=24, steps=30))
    member = member_of(spec, MODELS["Qwen3-0.6B"], tmp_path)
    log_entries[:] = [entry for entry in log_entries if "shortened" not in entry.get("why", "")]
    member.train_and_merge()
    assert member.plan.autocast == ("bf16" if card.capability >= 80 else None)
    assert member.trainer._objective._gradients.rows_max > 1
    assert member.trainer.privacy.steps == 2


def test_one_byte_mode(tmp_path):
    spec, config = fine_tuning(one_byte=True), MODELS["Qwen3-0.6B"]
    member = member_of(spec, config, tmp_path, kind=SubspaceTrainer, fast_paths=False)
    trainer = member.trainer
    subspace = Subspace(calibrate(trainer, 0, lambda *_: None), trainer.layers, spec.lora)
    points = subspace.cores(torch.zeros(subspace.size))[None]
    for trainer.forward_only in (False, True):
        trainer.use_subspace(subspace)
        measured = trainer.measure(points, 0, None)
        assert (measured.gradient is None) == trainer.forward_only
    member.check_memory()


@pytest.mark.parametrize("left_behind", ["weight", "targets"])
def test_a_tensor_that_is_left_on_the_cpu_fails(tmp_path, monkeypatch, left_behind):
    member = member_of(fine_tuning(), SMOLLM2_360M | {"num_hidden_layers": 2}, tmp_path, fast_paths=False)
    task = member.trainer.task
    if left_behind == "weight":
        norm = task.model.model.norm
        norm.weight = torch.nn.Parameter(norm.weight.cpu(), requires_grad=False)
    else:
        complete = batch_runner.completed
        monkeypatch.setattr(
            batch_runner, "completed", lambda batch, **rest: (complete(batch, **rest)[0], batch[1])
        )
    with pytest.raises(RuntimeError, match="same device"):
        member.train_and_merge()
