"""GGUF exports, read back without llama.cpp. test_llama_cpp.py compares their tokens and logits."""

import fcntl
import json
import random
import shutil
from types import SimpleNamespace

import gguf
import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers

from gossamer.common.errors import DiskFull, GossamerError
from gossamer.training.publish.gguf import export
from gossamer.training.publish.gguf.architectures import architecture_of
from gossamer.training.publish.gguf.errors import GgufError
from gossamer.training.publish.gguf.export import write_gguf
from gossamer.training.publish.gguf.modelfile import modelfile_text
from gossamer.training.publish.gguf.ollama_template import ollama_template
from gossamer.training.publish.gguf.vocabulary import PRE_TOKENIZERS, vocabulary_of
from gossamer.training.publish.model_folder import write_model
from gossamer.training.publish.unfinished import partial_path
from tests.training.publish.cards import CARD
from tests.training.publish.chat_templates import NUMBERED, TEMPLATES, render
from tests.training.publish.gguf_models import (
    MODELS,
    SPECIAL,
    TEMPLATE,
    VOCABULARY,
    YARN,
    exported,
    save_model,
    tokenizer_of,
    tuned_model,
)


def read(path):
    reader = gguf.GGUFReader(path)
    fields = {name: field.contents() for name, field in reader.fields.items()}
    return fields, {tensor.name: tensor for tensor in reader.tensors}


def values_of(tensor):
    return torch.from_numpy(np.array(gguf.dequantize(tensor.data, tensor.tensor_type)))


@pytest.fixture
def plain(tmp_path):
    """A model without a chat template, and its weights."""
    save_model(tmp_path / "base", "smollm2")
    return tuned_model(tmp_path / "base")


# --- the file ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["smollm2", "qwen3", "gpt2"])
def test_transformers_reads_back_the_tuned_model(tmp_path, name):
    """Its GGUF loader is an independent inverse of llama.cpp's layout."""
    model, task = exported(tmp_path, name)
    from transformers.modeling_gguf_pytorch_utils import load_gguf_checkpoint

    loaded = transformers.AutoModelForCausalLM.from_config(task.model.config).eval()
    tensors = load_gguf_checkpoint(str(model), return_tensors=True, model_to_load=loaded)["tensors"]
    loaded.load_state_dict(tensors, strict=False)
    tokens = torch.arange(32)[None]
    with torch.no_grad():
        torch.testing.assert_close(loaded(tokens).logits, task.model(tokens), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    ("name", "changes"), [("smollm2", {"intermediate_size": 48}), ("qwen3_moe", {}), ("gpt2", {})]
)
def test_q8_0_quantizes_the_matrices_that_have_whole_blocks(tmp_path, name, changes):
    save_model(tmp_path / "base", name, **changes)
    task, weights = tuned_model(tmp_path / "base")
    write_gguf(tmp_path / "exact.gguf", task, weights, name="parrots", run="ab12")
    write_gguf(tmp_path / "small.gguf", task, weights, name="parrots", run="ab12", quantize="q8_0")
    (_, exact), (fields, small) = read(tmp_path / "exact.gguf"), read(tmp_path / "small.gguf")
    assert fields["general.file_type"] == gguf.LlamaFileType.MOSTLY_Q8_0
    assert small["blk.0.attn_output.weight"].tensor_type.name == "Q8_0"
    assert small["output_norm.weight"].tensor_type.name == "F32"
    for key, tensor in exact.items():
        assert (values_of(small[key]) - values_of(tensor)).abs().max() <= values_of(tensor).abs().max() / 127


@pytest.mark.parametrize(
    ("script", "message"),
    [(None, "needs the program llama-quantize"), ("echo it failed >&2; exit 1", "has failed")],
)
def test_q4_k_m_without_a_working_quantizer_writes_nothing(tmp_path, monkeypatch, script, message):
    save_model(tmp_path / "base", "smollm2")
    (out := tmp_path / "out").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path))
    if script:
        (tmp_path / "llama-quantize").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "llama-quantize").chmod(0o755)
    with pytest.raises(GgufError, match=message):
        write_gguf(out / "a.gguf", *tuned_model(tmp_path / "base"), name="a", run="ab12", quantize="q4_k_m")
    assert not list(out.iterdir())


@pytest.mark.parametrize(("lora", "is_copy"), [(True, False), (False, False), (True, True)])
def test_a_stored_head_survives_although_the_config_ties_it(tmp_path, lora, is_copy):
    save_model(base := tmp_path / "base", "smollm2")
    stored = load_file(base / "model.safetensors")
    embeddings = stored["model.embed_tokens.weight"]
    stored["lm_head.weight"] = embeddings.clone() if is_copy else embeddings.flip(0)
    save_file(stored, base / "model.safetensors", {"format": "pt"})
    task, weights = tuned_model(base, lora=lora, tokens=["<|done|>"])
    tokens = torch.tensor([[SPECIAL.index("<|done|>"), *range(20)]])
    if lora and not is_copy:
        with pytest.raises(GossamerError, match="wrong output head"):
            write_model(tmp_path / "adapter", task, weights, merged=False, card=CARD)
    write_model(tmp_path / "merged", task, weights, merged=True, card=CARD)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(loaded(tokens).logits, task.model(tokens), atol=1e-3, rtol=1e-3)
    assert loaded.config.tie_word_embeddings == is_copy
    write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12")
    tensors = read(tmp_path / "model.gguf")[1]
    assert ("output.weight" in tensors) != is_copy
    head = tensors.get("output.weight", tensors["token_embd.weight"])
    torch.testing.assert_close(values_of(head), loaded.lm_head.weight)


def test_experts_are_stacked_in_order(tmp_path):
    model, task = exported(tmp_path, "qwen3_moe")
    tensors, experts = read(model)[1], task.model.model.layers[1].mlp.experts
    gate_up = [values_of(tensors[f"blk.1.ffn_{part}_exps.weight"]) for part in ("gate", "up")]
    assert torch.equal(torch.cat(gate_up, dim=1), experts.gate_up_proj)
    assert torch.equal(values_of(tensors["blk.1.ffn_down_exps.weight"]), experts.down_proj)


def test_multimodal_model_keeps_its_text_decoder_and_dtype(tmp_path):
    save_model(tmp_path / "base", "gemma3", dtype=torch.bfloat16)
    task, weights = tuned_model(tmp_path / "base")
    written = write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12")
    assert "does not accept images" in written.notes[0]
    fields, tensors = read(tmp_path / "model.gguf")
    assert fields["general.architecture"] == "gemma3"
    assert len(tensors) == sum("lora" not in name for name, _ in task.model.get_decoder().named_parameters())
    assert {(len(tensor.shape), tensor.tensor_type.name) for tensor in tensors.values()} == {
        (1, "F32"),
        (2, "BF16"),
    }
    assert torch.equal(values_of(tensors["output_norm.weight"]), task.model.get_decoder().norm.weight + 1)


def test_chat_model_has_its_template_stop_tokens_and_license(tmp_path):
    base = tmp_path / "base"
    save_model(base, "mistral", template=TEMPLATE)
    (base / "README.md").write_text(
        "---\nlicense: other\nlicense_link: >-\n  https://example.org/terms\n---\n"
    )
    (base / "LICENSE").write_text('The "Model"\nis free.\n')
    settings = {"do_sample": True, "temperature": 0.5, "top_k": "all", "suppress_tokens": [7, 1 << 20]}
    (base / "generation_config.json").write_text(
        json.dumps(settings | {"eos_token_id": 2, "stop_strings": "Q:"})
    )
    written = write_gguf(tmp_path / "my model.gguf", *tuned_model(base), name="phi3 parrots", run="ab12")
    fields = read(tmp_path / "my model.gguf")[0]
    expected = {
        "general.name": "phi_3 parrots",
        "general.license": "other",
        "general.license.link": "https://example.org/terms",
        "llama.context_length": 256,
        "tokenizer.chat_template": TEMPLATE,
        "tokenizer.ggml.eos_token_id": SPECIAL.index("</s>"),
        "tokenizer.ggml.eot_token_id": SPECIAL.index("<|done|>"),
        "tokenizer.ggml.add_bos_token": True,
        "tokenizer.ggml.suppress_tokens": [7],
        "general.sampling.temp": 0.5,
        "general.sampling.top_k": 50,
        "general.sampling.top_p": 1,
        "general.sampling.min_p": 0,
    }
    assert {key: fields[key] for key in expected} == expected
    assert len(fields["tokenizer.ggml.tokens"]) == VOCABULARY
    assert "limited to 256 tokens" in written.notes[0]
    text = written.modelfile.read_text()
    assert 'FROM "./my model.gguf"\n' in text
    assert "<s>" not in text, "Ollama adds it"
    assert text.endswith(
        'PARAMETER stop "<|done|>"\nPARAMETER stop "</s>"\nPARAMETER stop "Q:"\nPARAMETER temperature 0.5\n'
        "PARAMETER top_k 50\nPARAMETER top_p 1.0\nPARAMETER min_p 0.0\nPARAMETER repeat_penalty 1.0\n"
        'LICENSE """The "Model"\nis free.\n"""\n'
    )


def test_untranslatable_template_gets_no_modelfile(tmp_path):
    save_model(tmp_path / "base", "llama3", template=NUMBERED)
    written = write_gguf(tmp_path / "model.gguf", *tuned_model(tmp_path / "base"), name="parrots", run="ab12")
    assert written.modelfile is None
    assert "cannot be translated" in written.notes[0]
    assert not read(tmp_path / "model.gguf")[0]["tokenizer.ggml.add_bos_token"], "the template writes none"


def test_edited_modelfile_is_kept(tmp_path, plain):
    modelfile = write_gguf(tmp_path / "model.gguf", *plain, name="parrots", run="ab12").modelfile
    assert not write_gguf(tmp_path / "model.gguf", *plain, name="parrots", run="ab12").notes
    modelfile.write_text(modelfile.read_text() + "SYSTEM mine\n")
    assert (
        "left unchanged" in write_gguf(tmp_path / "model.gguf", *plain, name="parrots", run="ab12").notes[0]
    )
    assert "SYSTEM mine" in modelfile.read_text()


def test_failed_export_leaves_the_earlier_file(tmp_path, plain, monkeypatch):
    out = tmp_path / "out" / "model.gguf"
    out.parent.mkdir()
    write_gguf(out, *plain, name="parrots", run="ab12", quantize="q8_0")
    earlier = {file.name: file.read_bytes() for file in out.parent.iterdir()}
    with partial_path(out).open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(GossamerError, match="another export is writing"):
            write_gguf(out, *plain, name="parrots", run="ab12")
    tensors = list(export.tuned_tensors(*plain))
    monkeypatch.setattr(export, "tuned_tensors", lambda *_, **__: tensors[:-1])
    with pytest.raises(GgufError) as incomplete:
        write_gguf(out, *plain, name="parrots", run="ab12")
    assert "output_norm.weight" in incomplete.value.why
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(DiskFull, match=r"1\.0 MiB free"):
        write_gguf(out, *plain, name="parrots", run="ab12")
    with pytest.raises(GgufError, match="is a folder"):
        write_gguf(out.parent, *plain, name="parrots", run="ab12")
    assert {file.name: file.read_bytes() for file in out.parent.iterdir()} == earlier


# --- architectures ----------------------------------------------------------------------------------------------------


def describe(model_type, fields):
    config = transformers.AutoConfig.for_model(model_type, **json.loads(json.dumps(fields)))
    with torch.device("meta"):
        architecture = architecture_of(transformers.AutoModelForCausalLM.from_config(config))
    architecture.describe(gguf.GGUFWriter(None, architecture.name))
    return architecture


@pytest.mark.parametrize("name", [name for name in MODELS if "text_config" not in MODELS[name][1]])
def test_every_weight_has_one_place(name):
    architecture = describe(*MODELS[name][:2])
    parts = list(architecture.planned_parts())
    assert len({part.name for part in parts}) == len(parts)
    weights = [part for part in parts if "layer_output_scale" not in part.name]  # That is a buffer.
    assert sum(part.values.numel() for part in weights) == architecture._model.num_parameters()


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("smollm2", {"hidden_act": "gelu"}, "hidden_act"),
        ("smollm2", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, "rope_type"),
        ("qwen2", {"rope_parameters": YARN | {"beta_fast": 16}}, "beta_fast"),
        ("qwen3", {"attention_bias": True}, "attention_bias"),
        ("qwen3_moe", {"norm_topk_prob": False}, "norm_topk_prob"),
        ("gemma3_text", {"query_pre_attn_scalar": 256}, "query_pre_attn_scalar"),
        ("gemma3_text", {"layer_types": ["sliding_attention", "full_attention"] * 3}, "layer_types"),
        ("gpt2", {"scale_attn_by_inverse_layer_idx": True}, "scale_attn_by_inverse_layer_idx"),
    ],
)
def test_config_that_llama_cpp_would_ignore_is_refused(name, changes, reason):
    model_type, fields, _ = MODELS[name]
    with pytest.raises(GgufError) as refused:
        describe(model_type, fields | changes)
    assert reason in refused.value.why


def test_unknown_architecture_is_refused_with_the_way_around():
    with pytest.raises(GgufError) as refused:
        describe("olmo2", MODELS["smollm2"][1])
    assert "its architecture is olmo2" in refused.value.why
    assert "gossamer export --merged" in refused.value.fix
    assert "convert_hf_to_gguf.py" in refused.value.fix


# --- tokenizers -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", PRE_TOKENIZERS.values())
def test_pre_tokenizer_is_recognized(kind):
    assert vocabulary_of(tokenizer_of(kind), VOCABULARY, "").pre_tokenizer == kind


@pytest.mark.parametrize(
    ("kind", "prompt", "adds_space", "strips_spaces"),
    [
        ("legacy", "<s>Hi", True, False),
        ("metaspace", "", True, False),
        ("metaspace", "<s>Hi", False, False),
        ("gemma", "", False, False),
        ("phi3", "<|turn|>\nHi", True, True),
    ],
)
def test_sentencepiece_spaces(kind, prompt, adds_space, strips_spaces):
    found = vocabulary_of(tokenizer_of(kind), VOCABULARY, prompt)
    assert (found.pre_tokenizer, found.adds_space, found.strips_spaces) == (None, adds_space, strips_spaces)
    assert found.types.count(gguf.TokenType.BYTE) == 256


@pytest.mark.parametrize(("piece", "expected"), [("b", "NORMAL"), ("a\n", "USER_DEFINED")])
def test_added_line_breaks_are_normal_tokens_unless_they_could_merge_with_text(piece, expected):
    pieces = ["\n", "\n\n", "a", piece]
    merges = [tuple(text) for text in pieces if len(text) == 2]
    tokenizer = Tokenizer(models.BPE({text: n for n, text in enumerate(pieces)}, merges, byte_fallback=True))
    tokenizer.normalizer = tokenizer_of("gemma").normalizer
    tokenizer.add_tokens(pieces[:2])
    assert [kind.name for kind in vocabulary_of(tokenizer, 4, "").types[:2]] == [expected] * 2


def without_last_merge(tokenizer):
    fields = json.loads(tokenizer.to_str())
    fields["model"]["merges"].pop()
    return Tokenizer.from_str(json.dumps(fields))


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("gpt-2", lambda t: setattr(t, "normalizer", normalizers.Lowercase())),
        ("gpt-2", lambda t: setattr(t, "pre_tokenizer", pre_tokenizers.ByteLevel(add_prefix_space=True))),
        ("gpt-2", lambda t: setattr(t, "pre_tokenizer", pre_tokenizers.Whitespace())),
        ("gpt-2", lambda t: setattr(t, "model", models.WordLevel({"a": 0}, "a"))),
        ("gpt-2", lambda t: t.add_special_tokens([AddedToken("<mask>", lstrip=True)])),
        ("metaspace", lambda t: setattr(t, "pre_tokenizer", pre_tokenizers.Metaspace(split=True))),
        ("legacy", without_last_merge),
    ],
)
def test_tokenizer_that_llama_cpp_cannot_reproduce_is_refused(kind, change):
    tokenizer = tokenizer_of(kind)
    changed = change(tokenizer)
    with pytest.raises(GgufError):
        vocabulary_of(changed if isinstance(changed, Tokenizer) else tokenizer, VOCABULARY, "a <mask>")


# --- Ollama -----------------------------------------------------------------------------------------------------------


def translated(template):
    return ollama_template(lambda chat: render(template, [message.as_dict() for message in chat.messages]))


@pytest.mark.parametrize("kind", TEMPLATES)
def test_template_is_translated(kind):
    template = translated(TEMPLATES[kind])
    assert "{{ $.System }}" in template
    assert "Gossamer" not in template
    assert '"""' not in template


def test_system_message_leads_the_first_question_if_the_template_rejects_it():
    strict = "{{ raise_exception('no') if messages[0].role == 'system' else '' }}" + TEMPLATE
    assert '{{ "<s><|turn|>user\\n" }}{{ $.System }}{{ "\\n\\n" }}' in translated(strict)


@pytest.mark.parametrize("template", [NUMBERED, "{{ messages[-1].content }}", "{{ raise_exception('no') }}"])
def test_irregular_template_is_not_translated(template):
    assert translated(template) is None


def test_license_text_cannot_add_modelfile_commands(tmp_path):
    rng = random.Random(0)
    for _ in range(500):
        text = "\n" + "".join(rng.choices(['"', '"""', "\n", " ", "FROM other"], k=8))
        written = modelfile_text(tmp_path / "m.gguf", template="x", stops=[], sampling={}, licenses=[text])
        value = written.partition("LICENSE ")[2]
        assert value.startswith('"""')
        assert value.index('"""', 3) == len(value) - len('"""\n')


@pytest.mark.parametrize("template", ["", TEMPLATE], ids=["base", "instruct"])
def test_gemma_4_gets_a_modelfile_only_if_it_knows_its_own_chat_format(tmp_path, template):
    model, _ = exported(tmp_path, "gemma4", template=template)
    assert model.with_suffix(".Modelfile").exists() == bool(template)
