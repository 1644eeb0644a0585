"""Tiny Hugging Face models, built locally and saved with ``save_pretrained``."""

import json
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from tokenizers import decoders, models, pre_tokenizers, trainers

from gossamer.training.spec.run_spec import RunSpec, parse_run_spec

CONTEXT, POSITIONS, VOCABULARY = 16, 64, 320

OF_TEXT = """
init = "shared"
[model]
kind = "huggingface"
context = 16
[data]
source = "text"
"""
SPEC = f"""
name = "tiny-huggingface"
{OF_TEXT}
held_out_bytes = 4096
[train]
batch = 4
steps = 20
[one_byte]
probes = 4
batch_records = 8
step_size = 1e-4
"""
TUNED = f"""
name = "tuned"
{OF_TEXT}
"""

CONFIGS: dict[str, Any] = {
    # GPT-2 has tied embeddings and dropout; Llama has neither.
    "gpt2": lambda: transformers.GPT2Config(
        n_layer=2,
        n_embd=16,
        n_head=2,
        n_positions=POSITIONS,
        vocab_size=VOCABULARY,
        bos_token_id=0,
        eos_token_id=0,
    ),
    "llama": lambda: transformers.LlamaConfig(
        hidden_size=16,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        intermediate_size=32,
        max_position_embeddings=POSITIONS,
        vocab_size=VOCABULARY,
    ),
}


def spec_of(**model: object) -> RunSpec:
    """Return a run spec for a tiny model, with ``model`` added to its [model] section."""
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in model.items())
    based = 'base = "' + "ab" * 32 + '"\n' if "files" in model else ""
    return parse_run_spec(SPEC.replace("[data]", lines + "[data]") + based)


CHATML = """\
{%- for message in messages %}
{{- '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
{{- '<|im_start|>assistant\\n' }}
{%- endif %}
"""
"""The most common chat template."""


def save_model(directory: Path, kind: str = "gpt2", *, seed: int = 0, chat: str = "", **saving: Any) -> Any:
    """Save a model and its tokenizer to ``directory``, and return the model.

    ``dtype`` sets the dtype of the weights. ``chat`` adds a chat template, with special tokens and a
    generation config.
    """
    torch.manual_seed(seed)
    model = transformers.AutoModelForCausalLM.from_config(CONFIGS[kind]())
    model = model.to(saving.pop("dtype", torch.float32)).eval()
    result = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer())
    if chat:
        result.add_special_tokens(
            {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>", "pad_token": "<|im_end|>"}
        )
        result.chat_template = chat
        model.generation_config = transformers.GenerationConfig(
            eos_token_id=[result.eos_token_id, 5], repetition_penalty=1.1
        )
    model.save_pretrained(directory, **saving)
    result.save_pretrained(directory)
    return model


def tokenizer() -> tokenizers.Tokenizer:
    """Train a byte-level BPE tokenizer on a short text."""
    result = tokenizers.Tokenizer(models.BPE())
    result.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    result.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=300, initial_alphabet=pre_tokenizers.ByteLevel.alphabet(), show_progress=False
    )
    result.train_from_iterator([f"file {n} line {n}\n" for n in range(40)], trainer)
    return result


def edit_json(file: Path, **changes: object) -> None:
    """Change keys of a JSON file. A value of None removes the key."""
    fields = json.loads(file.read_text()) | changes
    for key in [key for key, value in changes.items() if value is None]:
        del fields[key]
    file.write_text(json.dumps(fields))
