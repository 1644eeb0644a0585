"""Reading quantized checkpoints, loading weights, and writing the checkpoint of a tuned model."""

import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from gossamer.common.errors import DiskFull
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.layout import ParameterLayout
from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import canonical_config, model_fields
from gossamer.training.models.formats.checkpoint import open_checkpoint
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.models.tuning.tuned_checkpoint import tuned_config, tuned_tensors
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from tests.training.families import FAMILIES
from tests.training.models.altered_models import LORA, tuned
from tests.training.tiny_models import save_model

TOKENS = torch.arange(10, 26)[None]


def test_fp8_blocks_may_be_cut_off_at_the_edges(tmp_path: Path) -> None:
    values = torch.ones(192, 130).to(torch.float8_e4m3fn)
    save_file({"a.weight": values, "a.weight_scale_inv": torch.tensor([[1.0, 2], [3, 4]])}, tmp_path / "file")
    expected = torch.ones(192, 130, dtype=torch.bfloat16)
    expected[:128, 128:], expected[128:, :128], expected[128:, 128:] = 2, 3, 4
    with open_checkpoint([tmp_path / "file"]) as tensors:
        assert list(tensors) == ["a.weight"]
        assert torch.equal(tensors["a.weight"][...], expected)
        assert torch.equal(tensors["a.weight"][:130], expected[:130])


@pytest.mark.parametrize(
    "tensors",
    [
        {"a": torch.ones(4, 4).to(torch.float8_e4m3fn), "a_scale_inv": torch.ones(2, 2)},
        {"a": torch.ones(4, 4).to(torch.float8_e4m3fn), "a_scale_inv": torch.ones(1, dtype=torch.uint8)},
        {"a": torch.ones(4).to(torch.float8_e4m3fn), "a_scale_inv": torch.ones(1)},
        {"a_blocks": torch.ones(2, 3, 1, 16).byte(), "a_scales": torch.ones(2, 3, 2).byte()},
        {"a_blocks": torch.ones(2, 3, 1, 16).byte(), "a_scales": torch.ones(2, 3, 1)},
    ],
)
def test_scales_that_do_not_fit_are_rejected(tmp_path: Path, tensors: dict[str, torch.Tensor]) -> None:
    save_file(tensors, tmp_path / "file")
    with pytest.raises(PretrainedError, match="scales") as refused:
        pretrained_weights.stored_dtype([tmp_path / "file"])
    assert "-BF16" in refused.value.fix


@pytest.mark.parametrize(
    "quantization",
    [{"quant_method": "awq"}, {"quant_method": "fp8", "weight_block_size": [1, 32]}, "mxfp4", [1]],
)
def test_other_quantizations_are_rejected(quantization: object) -> None:
    with pytest.raises(PretrainedError, match="quantised"):
        canonical_config(json.dumps({"model_type": "llama", "quantization_config": quantization}), "")


def test_only_valid_float_tags_are_kept() -> None:
    tags = [{"__float__": "Infinity"}, {"__float__": "-Infinity"}, {"__float__": "1"}, {"__float__": []}]
    config = canonical_config(json.dumps({"model_type": "mamba2", "limits": tags}), "")
    assert canonical_config(config, "") == config
    assert model_fields(config)["limits"] == [torch.inf, -torch.inf, {}, {}]


def test_dequantized_experts_are_exported_in_bf16(tmp_path: Path) -> None:
    FAMILIES["gpt-oss in mxfp4"].save(tmp_path)
    task, weights = tuned(tmp_path, LORA)
    experts = dict(tuned_tensors(task, weights))["model.layers.0.mlp.experts.down_proj"]
    assert experts.dtype == torch.bfloat16
    assert torch.equal(experts.float(), task.model.model.layers[0].mlp.experts.down_proj)
    assert "quantization_config" not in tuned_config(task)


def test_tied_weights_that_are_stored_twice_are_both_replaced(tmp_path: Path) -> None:
    FAMILIES["Qwen3"].save(tmp_path)
    stored = load_file(tmp_path / "model.safetensors")
    stored = {name: each.clone() for name, each in stored.items()}
    stored["lm_head.weight"] = stored["model.embed_tokens.weight"].clone()
    save_file(stored, tmp_path / "model.safetensors")
    task, weights = tuned(tmp_path)
    tensors = dict(tuned_tensors(task, weights))
    assert torch.equal(tensors["lm_head.weight"], task.model.lm_head.weight)
    assert torch.equal(tensors["model.embed_tokens.weight"], weights["model.embed_tokens.weight"])


def test_sharded_export_of_a_checkpoint_without_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path / "base")
    file = tmp_path / "base" / "model.safetensors"
    save_file(
        {name.removeprefix("transformer."): each.clone() for name, each in load_file(file).items()}, file
    )
    task, weights = tuned(tmp_path / "base", LORA)
    monkeypatch.setattr("gossamer.training.publish.model_folder.FILE_BYTES", 15_000)
    card = ModelCard(run="shards", run_id="ab12", data="text", tokens=1)
    folder = write_model(tmp_path / "tuned", task, weights, merged=True, card=card).folder
    assert len(pretrained_weights.checkpoint_files(folder)) > 2
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)
    torch.testing.assert_close(loaded(TOKENS).logits, task.model(TOKENS), atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize(("kind", "section"), [("gpt2", LORA), ("llama", LORA), ("llama", "")])
def test_large_tensors_are_exported_in_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, section: str
) -> None:
    save_model(tmp_path / "base", kind)
    task, weights = tuned(tmp_path / "base", section)
    monkeypatch.setattr("gossamer.training.models.tuning.tuned_checkpoint.BLOCK_VALUES", 100)
    assert max(block.numel() for _, block in tuned_tensors(task, weights, in_blocks=True)) <= 100
    card = ModelCard(run="blocks", run_id="ab12", data="text", tokens=1)
    folder = write_model(tmp_path / "tuned", task, weights, merged=True, card=card).folder
    torch.testing.assert_close(load_file(folder / "model.safetensors"), dict(tuned_tensors(task, weights)))


def test_an_export_that_would_not_fit_on_the_disk_leaves_the_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path / "base")
    task, weights = tuned(tmp_path / "base", LORA)
    card = ModelCard(run="full-disk", run_id="ab12", data="text", tokens=1)
    folder = write_model(tmp_path / "tuned", task, weights, merged=False, card=card).folder
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=20_000))
    before = sorted(folder.iterdir())
    for merged in (True, False):
        with pytest.raises(DiskFull, match="not enough disk space"):
            write_model(folder, task, weights, merged=merged, card=card)
    assert sorted(folder.iterdir()) == before


@pytest.mark.parametrize("section", ["", LORA, LORA + "freeze_a = true"])
def test_model_on_meta_exports_the_same_tensors(tmp_path: Path, section: str) -> None:
    save_model(tmp_path)
    task, weights = tuned(tmp_path, section)
    skeleton, _ = tuned(tmp_path, section, "meta")
    assert ParameterLayout.of(skeleton.model, 1) == ParameterLayout.of(task.model, 1)
    ours, theirs = (dict(tuned_tensors(each, weights)) for each in (skeleton, task))
    torch.testing.assert_close(ours, theirs, atol=0, rtol=0)


@pytest.mark.usefixtures("unshared_skeletons")
def test_integer_buffers_are_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some MoE models store a table that assigns tokens to experts."""
    initialize = transformers.GPT2LMHeadModel.post_init

    def with_table(model: Any) -> None:
        model.register_buffer("table", torch.zeros(3, dtype=torch.int64))
        initialize(model)

    monkeypatch.setattr(transformers.GPT2LMHeadModel, "post_init", with_table)
    model = save_model(tmp_path)
    model.table += 7
    model.save_pretrained(tmp_path)
    task, weights = tuned(tmp_path)
    assert (
        task.model.table.tolist()
        == dict(tuned_tensors(task, weights, torch.bfloat16))["table"].tolist()
        == [7] * 3
    )


@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError("CUDA"), RuntimeError("MPS backend out of memory (MPS allocated: 9 GB)")]
)
def test_out_of_memory_is_not_blamed_on_the_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def fail(*_: Any) -> None:
        raise error

    save_model(tmp_path)
    monkeypatch.setattr("transformers.core_model_loading._materialize_copy", fail)
    with pytest.raises(RuntimeError) as caught:
        tuned(tmp_path)
    assert is_out_of_memory(caught.value)


def test_failure_to_fuse_experts_suggests_freeing_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise torch.OutOfMemoryError("CUDA")

    FAMILIES["Qwen3 MoE"].save(tmp_path)
    monkeypatch.setattr("transformers.core_model_loading.MergeModulelist.convert", fail)
    with pytest.raises(PretrainedError, match="lack of memory") as caught:
        tuned(tmp_path)
    assert caught.value.fix.startswith("close other programs")


@pytest.mark.parametrize(("device", "expected"), [("cpu", "0"), ("cuda", "0"), ("mps", "1")])
def test_an_apple_gpu_is_loaded_by_one_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str, expected: str
) -> None:
    def load(*_: Any, **__: Any) -> Any:
        return os.environ["HF_DEACTIVATE_ASYNC_LOAD"], {"missing_keys": [], "unexpected_keys": []}

    save_model(tmp_path)
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "0")
    monkeypatch.setattr(transformers.GPT2LMHeadModel, "from_pretrained", load)
    config, files = Pretrained.read(tmp_path).config, [tmp_path / "model.safetensors"]
    assert (
        pretrained_weights.load(config, files, dtype=torch.float32, device=torch.device(device)) == expected
    )


@pytest.mark.parametrize(
    "architecture", ["T5Gemma2ForConditionalGeneration", "Blip2ForConditionalGeneration", "Gemma3Model"]
)
def test_multimodal_models_that_cannot_continue_text_are_rejected(architecture: str) -> None:
    config = getattr(transformers, architecture).config_class(architectures=[architecture])
    with pytest.raises(PretrainedError, match="not a causal language model"):
        huggingface.inspect_config(config.to_json_string(), 16)
