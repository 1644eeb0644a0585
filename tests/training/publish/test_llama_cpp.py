"""GGUF exports give the same tokens and logits in llama.cpp as in training.

These tests need the programs llama-debug, llama-tokenize and llama-completion on PATH.
"""

import json
import shutil
import subprocess

import gguf
import numpy as np
import pytest
import torch

from gossamer.training.models.templates.prompt_style import PromptStyle
from gossamer.training.publish.gguf.export import write_gguf
from tests.training.publish.gguf_models import (
    MODELS,
    SPECIAL,
    TEMPLATE,
    TEXT,
    exported,
    reasoning_template,
    save_model,
    tokenizer_of,
    tuned_model,
)

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("llama-debug") is None, reason="llama.cpp is not installed"),
]

EXACT = ["--threads", "1", "--ctx-size", "256", "--device", "none", "--no-warmup", "--flash-attn", "off"]


def run(*command) -> str:
    done = subprocess.run([*map(str, command)], capture_output=True, timeout=120, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-2000:]
    return done.stdout.decode(errors="replace")


def tokens_and_logits(model, text):
    folder = model.parent / "logits"
    cache = ["--cache-type-k", "f32", "--cache-type-v", "f32"]
    run(
        "llama-debug", "-m", model, "-p", text, *EXACT, *cache, "--save-logits", "--logits-output-dir", folder
    )
    tokens = np.fromfile(folder / "llamacpp-model-tokens.bin", np.int32).tolist()
    return tokens, torch.from_numpy(np.fromfile(folder / "llamacpp-model.bin", np.float32))


def relative_error(task, tokens, logits) -> float:
    with torch.no_grad():
        expected = task.model(torch.tensor([tokens]))[0, -1]
    return float((logits - expected).abs().max() / expected.std())


@pytest.mark.parametrize("name", MODELS)
def test_tokens_and_logits_match(tmp_path, name):
    model, task = exported(tmp_path, name)
    tokens, logits = tokens_and_logits(model, TEXT)
    assert tokens == task.pretrained.open_tokenizer().encode(TEXT).ids
    uses_gelu = name.startswith(("gemma", "gpt"))  # llama.cpp tabulates it in fp16.
    assert relative_error(task, tokens, logits) < (0.02 if uses_gelu else 0.001)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_full_fine_tune_in_half_precision(tmp_path, dtype):
    save_model(tmp_path / "base", "gpt2", dtype=dtype)
    task, weights = tuned_model(tmp_path / "base", lora=False)
    write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12")
    assert relative_error(task, *tokens_and_logits(tmp_path / "model.gguf", TEXT)) < 0.1


def test_q8_0_stays_close_to_the_model(tmp_path):
    save_model(tmp_path / "base", "smollm2")
    task, weights = tuned_model(tmp_path / "base")
    write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12", quantize="q8_0")
    assert relative_error(task, *tokens_and_logits(tmp_path / "model.gguf", TEXT)) < 0.3


def test_q4_k_m_is_written_by_llama_cpp_and_leaves_nothing_behind(tmp_path):
    save_model(tmp_path / "base", "smollm2", hidden_size=256, intermediate_size=256)
    task, weights = tuned_model(tmp_path / "base")
    (out := tmp_path / "out").mkdir()
    write_gguf(out / "model.gguf", task, weights, name="parrots", run="ab12", quantize="q4_k_m")
    assert {each.name for each in out.iterdir()} == {
        "model.gguf",
        "model.Modelfile",
        ".model.gguf.export.json",
    }
    reader = gguf.GGUFReader(out / "model.gguf")
    assert reader.get_field("general.file_type").contents() == gguf.LlamaFileType.MOSTLY_Q4_K_M
    assert gguf.GGMLQuantizationType.Q4_K in {each.tensor_type for each in reader.tensors}
    tokens, logits = tokens_and_logits(out / "model.gguf", TEXT)
    with torch.no_grad():
        expected = task.model(torch.tensor([tokens]))[0, -1]
    assert torch.cosine_similarity(logits, expected, dim=0) > 0.8


@pytest.mark.parametrize("name", ["llama2", "mistral", "gemma3_text", "gemma4", "phi3"])
def test_sentencepiece_treats_spaces_after_special_tokens_alike(tmp_path, name):
    model, _ = exported(tmp_path, name, template=TEMPLATE)
    prompt = f"<s><|turn|>user\n{TEXT}<|done|>\n<|turn|>assistant\n"
    tokens = run("llama-tokenize", "-m", model, "-p", prompt, "--ids", "--no-bos", "--log-disable")
    assert json.loads(tokens) == tokenizer_of(MODELS[name][2]).encode(prompt, add_special_tokens=False).ids


def test_generation_stops_at_the_end_of_a_turn(tmp_path):
    model, _ = exported(tmp_path, "smollm2", template=TEMPLATE)

    def times_evaluated(forced: str) -> int:
        """Count a forced token in the saved session. The program's output can be lost if it exits quickly."""
        token = SPECIAL.index(forced)
        session = tmp_path / f"{token}.session"
        options = ["--logit-bias", f"{token}+100", "--prompt-cache", session, "--prompt-cache-all"]
        run("llama-completion", "-m", model, "-p", "Hi", "-no-cnv", "-n", "5", *options, *EXACT)
        count = np.fromfile(session, np.uint32, 3)[2]  # After a magic number and a version.
        return np.fromfile(session, np.int32, count, offset=12).tolist().count(token)

    assert times_evaluated("<|turn|>") >= 4
    assert times_evaluated("<|done|>") <= 1


def test_llama_cpp_asks_with_the_trained_prompt(tmp_path):
    template = "{{ 'Ponder.' if enable_thinking else '' }}" + reasoning_template(
        stored="<think></think>", asked="<think>\n"
    )
    save_model(tmp_path / "base", "smollm2", template=template)
    task, weights = tuned_model(tmp_path / "base")
    task.prompt_style, model, session = PromptStyle(), tmp_path / "model.gguf", tmp_path / "session"
    write_gguf(model, task, weights, name="parrots", run="ab12")
    options = ["--jinja", "-cnv", "--single-turn", "--prompt-cache", session, "--prompt-cache-all"]
    run("llama-completion", "-m", model, "-p", "Hi", "-n", "2", *options, *EXACT)
    expected = (
        tokenizer_of("smollm").encode("<|turn|>user\nHi<|done|>\n<|turn|>assistant\n<think></think>").ids
    )
    assert np.fromfile(session, np.int32, len(expected), offset=12).tolist() == expected
