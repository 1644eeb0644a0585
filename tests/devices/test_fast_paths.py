"""Fast paths give the gradients of the plain ones, and one that does not is reported and left out."""

import gc
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gossamer.common.errors import GossamerError
from gossamer.training.devices import agreement
from gossamer.training.inner import fast_paths
from gossamer.training.models.forward import flex_documents, fused_layers, packed_attention
from gossamer.training.models.forward.packed_attention import Documents, attention_by_document
from tests.devices.runs import of_family, relative_error
from tests.devices.stand_in import NAME
from tests.training.families import FAMILIES
from tests.training.streamed_runs import gradient_of, make_run

CPU = torch.device("cpu")
CUDA_KERNELS = packed_attention.flash_attention, packed_attention.efficient_attention


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("fast"), FAMILIES["Qwen3"])


@pytest.fixture(autouse=True)
def unchecked_kernels():
    (clear := packed_attention.checked_kernel.cache_clear)()
    yield
    clear()


def warnings_in(log_entries):
    return [entry for entry in log_entries if entry["log_level"] == "warning"]


def error_of_fast_paths(run, device, **plan):
    fast, plain = (gradient_of(run.trainer(device, fast_paths=each, **plan))[1] for each in (True, False))
    return relative_error(fast, plain)


def test_gradients_in_fp32_are_those_of_the_plain_layers(device, run, log_entries):
    assert error_of_fast_paths(run, device) < 1e-4
    assert not warnings_in(log_entries)


@pytest.mark.sweep(on_stand_in=3)
@pytest.mark.parametrize(
    ("base_dtype", "autocast"),
    [("bf16", "bf16"), ("fp16", "fp16"), ("fp32", "bf16"), ("bf16", None), ("nf4", "bf16"), ("int8", "bf16")],
)
def test_gradients_in_16_bits_are_as_accurate_as_the_plain_ones(
    device, run, log_entries, base_dtype, autocast
):
    if device == "mps" and autocast:
        pytest.skip("Apple GPUs do not use autocast")
    exact_dtype = base_dtype if base_dtype in ("nf4", "int8") else "fp32"
    exact = gradient_of(run.trainer(device, base_dtype=exact_dtype, fast_paths=False))[1]
    fast, plain = (
        gradient_of(run.trainer(device, base_dtype=base_dtype, autocast=autocast, fast_paths=each))[1]
        for each in (True, False)
    )
    assert relative_error(fast, exact) < 2 * relative_error(plain, exact)
    assert not warnings_in(log_entries)


def test_all_weights_train_with_a_bf16_stream_and_are_evaluated_in_fp32(
    device, lora_run, tmp_path, log_entries
):
    if device == "mps":
        pytest.skip("Apple GPUs do not use autocast")
    whole = of_family(lora_run, "Qwen3", tmp_path, lora="")
    fast, plain = (whole.trainer(device, autocast="bf16", fast_paths=each) for each in (True, False))
    dtypes = []
    fast.task.model.model.norm.register_forward_pre_hook(lambda _, inputs: dtypes.append(inputs[0].dtype))
    exact = gradient_of(whole.trainer(device))[1]
    assert relative_error(gradient_of(fast)[1], exact) < 3 * relative_error(gradient_of(plain)[1], exact)
    fast.evaluate(bytes_max=100)
    assert (dtypes[0], dtypes[-1]) == (torch.bfloat16, torch.float32)
    assert not warnings_in(log_entries)


@pytest.mark.parametrize(
    "name",
    [
        name if name in ("Gemma 4", "Qwen3 MoE") else pytest.param(name, marks=pytest.mark.slow)
        for name in FAMILIES
    ],
)
def test_every_family_has_the_same_gradients(tmp_path, name, log_entries):
    assert error_of_fast_paths(make_run(tmp_path, FAMILIES[name]), "cpu") < 1e-4
    assert not warnings_in(log_entries)
    assert any("dense attention mask" in entry["event"] for entry in log_entries) == (name == "Gemma 4")


def test_a_sliding_window_needs_no_dense_mask(tmp_path, monkeypatch):
    run = make_run(tmp_path, FAMILIES["Gemma 3, text only"])
    plain, trainer = gradient_of(run.trainer("cpu", fast_paths=False))[1], run.trainer("cpu")
    windows, build = [], Documents.__init__

    def without_mask(self, lengths, offsets, row_length, _, window, _blocks=None):
        windows.append(window)
        build(self, lengths, offsets, row_length, without_a_kernel, window)

    monkeypatch.setattr(Documents, "__init__", without_mask)
    assert relative_error(gradient_of(trainer)[1], plain) < 1e-4
    assert 4 in windows


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.masks, self.fp32_copies = [], 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if "attention" in str(operator):
            self.masks.append((kwargs or {}).get("attn_mask") is not None)
        if operator is torch.ops.aten._to_copy.default and result.dtype == torch.float32:
            self.fp32_copies += result.dim() > 2 and result.shape[1] == 16 and result.shape[-1] <= 32
        return result


@pytest.mark.parametrize("is_fast", [True, False])
def test_a_step_has_no_mask_and_no_fp32_copies_of_activations(run, is_fast):
    trainer = run.trainer("cpu", base_dtype="bf16", autocast="bf16", fast_paths=is_fast)
    trainer.run_slice(1)
    with Operators() as seen:
        trainer.run_slice(1)
    assert seen.masks
    assert any(seen.masks) != is_fast
    assert (seen.fp32_copies < 10) == is_fast


def test_a_step_needs_less_memory_and_leaves_none_to_the_garbage_collector(stand_in, run):
    peaks = []
    for is_fast in (True, False):
        trainer = run.trainer(NAME, fast_paths=is_fast)
        gc.collect()
        stand_in.peak = before = stand_in.allocated
        trainer.run_slice(1)
        after = stand_in.allocated
        gc.collect()
        assert stand_in.allocated == after
        peaks.append(stand_in.peak - before)
    assert peaks[0] < peaks[1]


def without_a_kernel(*_):
    raise RuntimeError("no kernel image is available")


def with_wrong_gradient(function, *arguments):
    outputs = function(*arguments)
    return 2 * outputs - outputs.detach()


@pytest.mark.sweep
@pytest.mark.parametrize("layer", fast_paths.FAST_LAYERS, ids=lambda layer: layer.name)
@pytest.mark.parametrize(
    ("fault", "reason"), [(without_a_kernel, "no kernel"), (with_wrong_gradient, "differ")]
)
def test_a_faulty_layer_is_reported_and_left_out(run, monkeypatch, log_entries, layer, fault, reason):
    monkeypatch.setattr(fast_paths, "FAST_LAYERS", [replace(layer, forward=partial(fault, layer.forward))])
    assert error_of_fast_paths(run, "cpu") < 1e-4
    (warning,) = warnings_in(log_entries)
    assert layer.name in warning["event"]
    assert reason in warning["reason"]


def test_a_kernel_that_crashes_the_gpu_is_not_reported_as_a_fallback(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "synchronize", without_a_kernel)
    with pytest.raises(GossamerError) as crashed:
        agreement.disagreement(without_a_kernel, list, torch.float32)
    assert "fast_paths = false" in crashed.value.fix


@pytest.mark.parametrize(("lengths", "calls"), [([20, 12, 16], 1), ([40, *[1] * 8], 0)])
def test_the_memory_efficient_kernel_skips_uneven_batches(monkeypatch, lengths, calls):
    kernel = mock.Mock(wraps=attention_by_document)
    monkeypatch.setattr(packed_attention, "efficient_attention", kernel)
    monkeypatch.setattr(packed_attention, "checked_kernel", lambda *_: kernel)
    packed_attention._attention(mock.Mock(), None, *torch.ones(3, 1, 2, 48, 4), Documents.of(lengths, CPU))
    assert kernel.call_count == calls


def across_documents(query, key, value, documents, scale):
    return attention_by_document(query, key, value, Documents.of([len(query)], CPU), scale)


@pytest.mark.parametrize("has_good_kernel", [True, False])
def test_faulty_attention_kernels_are_skipped(run, monkeypatch, log_entries, has_good_kernel):
    """The two kernels for CUDA are missing on a CPU."""
    faulty = [*CUDA_KERNELS, across_documents]
    kernels = [*faulty, attention_by_document] if has_good_kernel else faulty
    monkeypatch.setattr(packed_attention, "kernels_for", lambda *_: kernels)
    assert error_of_fast_paths(run, "cpu") < 1e-4
    reports = [entry for entry in log_entries if "across_documents" in entry]
    assert [entry["log_level"] for entry in reports] == ["info" if has_good_kernel else "warning"]
    assert "differ" in reports[0]["across_documents"]


@pytest.mark.parametrize("kernel", CUDA_KERNELS)
def test_the_kernels_for_cuda_accept_their_arguments(kernel):
    if kernel is packed_attention.flash_attention:
        pytest.importorskip("torch.nn.attention.varlen")
    meta = torch.device("meta")
    inputs = [
        torch.empty(9, heads, 16, dtype=torch.bfloat16, device=meta).requires_grad_() for heads in (4, 2, 2)
    ]
    outputs = kernel(*inputs, Documents.of([4, 5], meta), 0.25)
    assert (outputs.shape, outputs.requires_grad) == (inputs[0].shape, True)


@pytest.mark.parametrize("window", [None, 40, 300])
@pytest.mark.parametrize("lengths", [[1024], [70, 1, 150, 35, 0, 0], [128, 128, 512, 256], [1] * 64 + [700]])
def test_flex_attention_visits_exactly_the_blocks_that_hold_visible_pairs(lengths, window):
    lengths = [*lengths, 300] if sum(lengths) <= 512 else lengths
    mask, tokens = (
        flex_documents.Blocks.of(Documents.of(lengths, CPU).offsets, window).mask(),
        torch.arange(1024),
    )
    parts = [*lengths, 1024 - sum(lengths)]
    visible = torch.block_diag(*(packed_attention._visible(each, window) for each in parts))
    assert torch.equal(mask.mask_mod(0, 0, tokens[:, None], tokens), visible)

    def listed(name):
        counts, indices = (getattr(mask, f"{name}_{part}")[0, 0] for part in ("num_blocks", "indices"))
        return torch.zeros(8, 8, dtype=torch.bool).scatter(
            1, indices.long(), torch.arange(8) < counts[:, None]
        )

    blocks = visible.view(8, 128, 8, 128).transpose(1, 2).flatten(2)
    assert torch.equal(listed("full_kv"), blocks.all(2))
    assert torch.equal(listed("kv"), blocks.any(2) & ~blocks.all(2))
    assert torch.equal(listed("full_q").T, listed("full_kv"))
    assert torch.equal(listed("q").T, listed("kv"))


def test_a_model_that_computes_with_its_mask_keeps_it(run, monkeypatch, log_entries):
    from transformers.models.qwen3.modeling_qwen3 import Qwen3Attention

    original = Qwen3Attention.forward

    def forward(self, attention_mask, **arguments):
        mask = None if attention_mask is None else attention_mask.clone()
        return original(self, attention_mask=mask, **arguments)

    monkeypatch.setattr(Qwen3Attention, "forward", forward)
    assert error_of_fast_paths(run, "cpu") < 1e-4
    assert sum("needs a dense attention mask" in entry["event"] for entry in log_entries) == 1


def test_layers_that_only_resemble_known_ones_are_left_alone():
    from transformers.models.gemma.modeling_gemma import GemmaRMSNorm
    from transformers.models.olmo2.modeling_olmo2 import Olmo2RMSNorm
    from transformers.models.qwen3.modeling_qwen3 import Qwen3RMSNorm

    norms = [kind(4) for kind in (Qwen3RMSNorm, GemmaRMSNorm, Olmo2RMSNorm)]
    assert list(map(fused_layers.is_rms_norm, norms)) == [True, True, False]


def test_documents_end_with_their_row_or_where_positions_restart():
    positions = torch.tensor([[0, 1, 0, 0, 1], [2, 3, 4, 0, 1]])
    assert packed_attention.document_lengths(positions) == [2, 1, 2, 3, 2]
