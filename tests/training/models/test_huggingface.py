"""Loading Hugging Face models from a directory: outputs match transformers, and unusable models are rejected."""

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file, save_file

from gossamer.training.models.definition.extras import INSTALL
from gossamer.training.models.formats.base_weights import base_from_bytes, base_to_bytes
from gossamer.training.models.huggingface import LAYERS_MAX
from gossamer.training.models.pretrained import SEGMENT_BYTES, Pretrained, PretrainedError, WeightsFile
from tests.training.tiny_models import CHATML, CONFIGS, CONTEXT, POSITIONS, VOCABULARY, edit_json, save_model

TOKENS = torch.arange(2 * CONTEXT).view(2, CONTEXT)


def parameters_of(pretrained: Pretrained) -> int:
    return sum(torch.Size(shape).numel() for shape in pretrained.shapes().values())


def use_all_of(directory: Path) -> None:
    pretrained = Pretrained.read(directory)
    pretrained.open_tokenizer()
    pretrained.read_weights(directory)


@pytest.mark.parametrize("kind", CONFIGS)
def test_loaded_model_matches_transformers(tmp_path: Path, kind: str) -> None:
    theirs = save_model(tmp_path, kind)
    pretrained = Pretrained.from_bytes(Pretrained.read(tmp_path).to_bytes())
    weights = pretrained.read_weights(tmp_path)
    assert {name: tuple(tensor.shape) for name, tensor in weights.items()} == pretrained.shapes()
    assert list(weights) == [name for name, _ in theirs.named_parameters()]
    pretrained.check(parameters=parameters_of(pretrained), context=CONTEXT)
    model = pretrained.build_model()
    model.load_state_dict(base_from_bytes(base_to_bytes(weights), pretrained.shapes()), strict=False)
    with torch.no_grad():
        logits = model(TOKENS)
        assert torch.equal(logits, theirs(TOKENS).logits)
        assert torch.equal(logits, model(TOKENS)), "dropout is off"


def test_tied_tensors_are_listed_once(tmp_path: Path) -> None:
    save_model(tmp_path, "gpt2")
    names = Pretrained.read(tmp_path).read_weights(tmp_path).keys()
    assert "transformer.wte.weight" in names
    assert "lm_head.weight" not in names
    save_model(tmp_path / "llama", "llama")
    assert "lm_head.weight" in Pretrained.read(tmp_path / "llama").read_weights(tmp_path / "llama")


def test_multi_file_checkpoint_gives_the_same_weights(tmp_path: Path) -> None:
    save_model(tmp_path / "whole")
    save_model(tmp_path / "parts", max_shard_size="20KB")
    assert len(list((tmp_path / "parts").glob("*.safetensors"))) > 1
    whole, parts = (
        Pretrained.read(directory).read_weights(directory)
        for directory in (tmp_path / "whole", tmp_path / "parts")
    )
    assert base_to_bytes(whole) == base_to_bytes(parts)


def test_names_and_masks_of_older_checkpoints_are_understood(tmp_path: Path) -> None:
    """GPT-2 was published without the name prefix and with causal masks among its weights."""
    save_model(tmp_path)
    pretrained = Pretrained.read(tmp_path)
    before = pretrained.read_weights(tmp_path)
    file = tmp_path / "model.safetensors"
    tensors = {name.removeprefix("transformer."): tensor for name, tensor in load_file(file).items()}
    masks = {f"h.{layer}.attn.bias": torch.ones(1, 1, POSITIONS, POSITIONS) for layer in range(2)}
    save_file(tensors | masks, file)
    assert base_to_bytes(pretrained.read_weights(tmp_path)) == base_to_bytes(before)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_is_widened_exactly(tmp_path: Path, dtype: torch.dtype) -> None:
    model = save_model(tmp_path, dtype=dtype)
    weights = Pretrained.read(tmp_path).read_weights(tmp_path)
    for name, parameter in model.named_parameters():
        assert weights[name].dtype == torch.float32
        assert torch.equal(weights[name], parameter.detach().float())


def test_runtime_keys_do_not_change_the_model_files(tmp_path: Path) -> None:
    save_model(tmp_path / "a")
    save_model(tmp_path / "b", dtype=torch.bfloat16)
    edit_json(
        tmp_path / "b" / "config.json",
        _name_or_path="alice/other",
        attn_implementation="alice/kernels",
        transformers_version="4.0.0",
    )
    assert Pretrained.read(tmp_path / "a").to_bytes() == Pretrained.read(tmp_path / "b").to_bytes()


def test_special_tokens_beyond_the_vocabulary_are_plain_text(tmp_path: Path) -> None:
    """For example, the image tokens of a tokenizer shared with a multimodal model."""
    save_model(tmp_path)
    plain = Pretrained.read(tmp_path).open_tokenizer()
    fields = json.loads((tmp_path / "tokenizer.json").read_text())
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    names = {number: f"<unused{number}>" for number in range(300, VOCABULARY)} | {VOCABULARY: "<image>"}
    fields["added_tokens"] = [{"id": number, "content": name, **flags} for number, name in names.items()]
    (tmp_path / "tokenizer.json").write_text(json.dumps(fields))
    pretrained = Pretrained.read(tmp_path)
    pretrained.check(parameters=parameters_of(pretrained), context=CONTEXT)
    assert pretrained.open_tokenizer().encode("an <image>").ids == plain.encode("an <image>").ids


def test_auto_map_of_a_built_in_class_is_dropped(tmp_path: Path) -> None:
    save_model(tmp_path)
    alone = Pretrained.read(tmp_path)
    edit_json(tmp_path / "config.json", auto_map={"AutoModelForCausalLM": "modeling_gpt2.GPT2LMHeadModel"})
    assert Pretrained.read(tmp_path).to_bytes() == alone.to_bytes()


def test_extra_files_round_trip_without_local_paths(tmp_path: Path) -> None:
    save_model(tmp_path, chat=CHATML)
    edit_json(tmp_path / "tokenizer_config.json", name_or_path="/home/alice/model", auto_map={"x": "y.Z"})
    pretrained = Pretrained.read(tmp_path)
    assert pretrained.extra_files.keys() == {
        "chat_template.jinja",
        "generation_config.json",
        "tokenizer_config.json",
    }
    assert pretrained.extra_files["chat_template.jinja"] == CHATML
    assert "alice" not in pretrained.extra_files["tokenizer_config.json"]
    assert "auto_map" not in pretrained.extra_files["tokenizer_config.json"]
    assert Pretrained.from_bytes(pretrained.to_bytes()) == pretrained


def test_weight_files_list_their_segments(tmp_path: Path) -> None:
    save_model(tmp_path)
    root = "ab" * 32
    file = WeightsFile(name="model.safetensors", size=SEGMENT_BYTES + 1, segments=(root, root))
    pretrained = replace(Pretrained.read(tmp_path), weights=(file,))
    assert Pretrained.from_bytes(pretrained.to_bytes()) == pretrained
    for name, problem in [
        (file.name, "same name"),
        (file.name.capitalize(), "same name"),
        ("NUL.safetensors", "device"),
    ]:
        other = msgspec.structs.replace(file, name=name)
        with pytest.raises(PretrainedError, match=problem):
            Pretrained.from_bytes(replace(pretrained, weights=(file, other)).to_bytes())
    for name, size in [("../x.safetensors", 9), ("x.bin", 9), ("x.safetensors", SEGMENT_BYTES + 1)]:
        fields = {"name": name, "size": size, "pieces": [root]}
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert(fields, WeightsFile)


def test_unexpected_extra_files_are_rejected(tmp_path: Path) -> None:
    save_model(tmp_path)
    valid = Pretrained.read(tmp_path)
    for name, text in [("../x.json", "{}\n"), ("run.py", "x"), ("tokenizer_config.json", '{"auto_map": 1}')]:
        with pytest.raises(PretrainedError, match="is unexpected"):
            Pretrained.from_bytes(replace(valid, extra_files={name: text}).to_bytes())


def config(**changes: object) -> Callable[[Path], object]:
    return lambda directory: edit_json(directory / "config.json", **changes)


def without(name: str) -> Callable[[Path], object]:
    return lambda directory: (directory / name).unlink()


def weights(change: Callable[[dict[str, torch.Tensor]], object]) -> Callable[[Path], object]:
    def spoil(directory: Path) -> None:
        tensors = load_file(directory / "model.safetensors")
        change(tensors)
        save_file(tensors, directory / "model.safetensors")

    return spoil


NAME = "transformer.h.0.ln_1.weight"


@pytest.mark.parametrize(
    ("spoil", "expected"),
    [
        (without("config.json"), "no config.json"),
        (without("tokenizer.json"), "no tokenizer.json"),
        (without("model.safetensors"), "no model.safetensors"),
        (lambda directory: (directory / "config.json").write_text("{"), "not JSON"),
        (lambda directory: (directory / "config.json").write_text("[" * 100_000), "not JSON"),
        (lambda directory: (directory / "tokenizer.json").write_text("{}"), "the tokenizer"),
        (lambda directory: (directory / "tokenizer.json").write_bytes(b"\xff"), "it is not text"),
        (lambda directory: (directory / "model.safetensors").write_bytes(b"PK\x03\x04"), "not safetensors"),
        (config(model_type=None), "no model_type"),
        (config(model_type="of-the-future"), "not support of-the-future"),
        (config(model_type="vit", architectures=["ViTModel"]), "not a causal language model: .* ViTModel"),
        (
            config(architectures=["GPT2ForSequenceClassification"]),
            "not a causal .* GPT2ForSequenceClassification",
        ),
        (config(architectures=None), "not a causal language model"),
        (config(auto_map={"AutoModelForCausalLM": "theirs.Model"}), "auto_map"),
        (config(quantization_config={"quant_method": "gptq"}), "quantization_config"),
        (config(n_layer=LAYERS_MAX + 1), "layers"),
        (config(n_head=3), "the config"),
        (config(n_embd=32), "the weights"),
        (weights(lambda tensors: tensors.pop(NAME)), f"{NAME} is missing"),
        (
            weights(lambda tensors: tensors.update({NAME: tensors[NAME].double()})),
            f"{NAME} is missing, or not fp32",
        ),
        (weights(lambda tensors: tensors.update({NAME: tensors[NAME].to(torch.int8)})), f"{NAME} is missing"),
        (weights(lambda tensors: tensors.update({"head.weight": torch.zeros(3)})), "has no head.weight"),
    ],
)
def test_unusable_model_is_rejected_with_the_reason(
    tmp_path: Path, spoil: Callable[[Path], object], expected: str
) -> None:
    save_model(tmp_path)
    spoil(tmp_path)
    with pytest.raises(PretrainedError, match=expected) as caught:
        use_all_of(tmp_path)
    assert caught.value.why
    assert caught.value.fix


@pytest.mark.parametrize(
    ("spoil", "helps"),
    [
        (config(n_layer=LAYERS_MAX + 1), "choose another model"),
        (config(n_head=3), "correct that in the model's config.json"),
        (lambda directory: (directory / "model.safetensors").write_bytes(b"PK"), "copy or download"),
        (lambda directory: (directory / "config.json").write_text("{"), "copy or download"),
        (weights(lambda tensors: tensors.pop(NAME)), "save the model again"),
    ],
)
def test_fix_matches_the_problem(tmp_path: Path, spoil: Callable[[Path], object], helps: str) -> None:
    save_model(tmp_path)
    spoil(tmp_path)
    with pytest.raises(PretrainedError) as caught:
        use_all_of(tmp_path)
    assert helps in caught.value.fix


def test_oversized_tokenizer_suggests_a_smaller_vocabulary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path)
    sizes = {name: (tmp_path / name).stat().st_size for name in ("config.json", "tokenizer.json")}
    assert sizes["config.json"] < sizes["tokenizer.json"]
    for limit in (sizes["config.json"], sizes["tokenizer.json"]):  # one file alone, then all files together
        monkeypatch.setattr("gossamer.training.models.pretrained.MODEL_FILES_BYTES_MAX", limit)
        with pytest.raises(PretrainedError) as caught:
            Pretrained.read(tmp_path)
        assert caught.value.fix == "choose a model with a smaller vocabulary"


def test_missing_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(PretrainedError, match="not a directory"):
        Pretrained.read(tmp_path / "missing")


def test_index_cannot_point_outside_the_directory(tmp_path: Path) -> None:
    save_model(tmp_path, max_shard_size="20KB")
    index = {"weight_map": {NAME: "../secret.safetensors"}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(PretrainedError, match="other directories"):
        Pretrained.read(tmp_path).read_weights(tmp_path)


def test_model_files_from_a_peer_are_validated(tmp_path: Path) -> None:
    save_model(tmp_path)
    valid = Pretrained.read(tmp_path)
    fields = json.loads(valid.config)
    for config, expected in [
        ("{", "not JSON"),
        (json.dumps(fields | {"auto_map": {"AutoConfig": "theirs.Config"}}), "auto_map"),
        (
            json.dumps(fields | {"attn_implementation": "their/kernels"}, sort_keys=True, indent=2),
            "canonical",
        ),
        (json.dumps(fields), "canonical"),
    ]:
        with pytest.raises(PretrainedError, match=expected):
            Pretrained.from_bytes(Pretrained(config, valid.tokenizer).to_bytes())
    with pytest.raises(PretrainedError, match="model files"):
        Pretrained.from_bytes(valid.to_bytes() + b"\x00")


def test_model_that_differs_from_the_spec_is_rejected(tmp_path: Path) -> None:
    save_model(tmp_path)
    pretrained = Pretrained.read(tmp_path)
    parameters = parameters_of(pretrained)
    with pytest.raises(PretrainedError, match="parameters"):
        pretrained.check(parameters=parameters + 1, context=CONTEXT)
    with pytest.raises(PretrainedError, match=f"at most {POSITIONS} tokens"):
        pretrained.check(parameters=parameters, context=POSITIONS + 1)


@pytest.mark.usefixtures("unshared_skeletons")
def test_missing_library_error_gives_the_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path)
    monkeypatch.setitem(sys.modules, "transformers", None)
    pretrained = Pretrained.read(tmp_path)
    with pytest.raises(PretrainedError, match="not installed") as caught:
        pretrained.shapes()
    assert caught.value.fix == INSTALL


def test_nothing_imports_transformers_before_it_is_needed() -> None:
    program = (
        "import sys, cli.main, node.daemon, netsim.world;"
        "print({'transformers', 'tokenizers', 'huggingface_hub'} & set(sys.modules))"
    )
    shown = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert shown.stdout == "set()\n"
