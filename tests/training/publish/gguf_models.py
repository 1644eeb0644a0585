"""Tiny models of every architecture and tokenizer that GGUF exports support, and a way to export them."""

import functools
import json
from pathlib import Path

import torch
import transformers
from tokenizers import (
    AddedToken,
    Regex,
    Tokenizer,
    decoders,
    models,
    normalizers,
    pre_tokenizers,
    processors,
    trainers,
)

from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.gguf import vocabulary
from gossamer.training.publish.gguf.export import write_gguf
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.training.tiny_models import TUNED

VOCABULARY = 704

TEXT = (
    "The parrot's called Admiral Biscuit, and I'LL pay 1234567 coins for it!\n\n"
    "def fooBar(x):\n    return x/2   # path/to/\nfile\t(naïve café, 東京 🦜)  "
)
"""Tokenized differently by each pre-tokenizer."""

SPECIAL = ["<unk>", "<s>", "</s>", "<|endoftext|>", "<|turn|>", "<|done|>"]
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}{{ '<|turn|>' + m.role + '\n' + m.content + '<|done|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|turn|>assistant\n' }}{% endif %}"
)
"""Turns end with a token that is not the end of text, and that llama.cpp does not know by name."""

SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
DECODER = SIZES | {"intermediate_size": 96, "num_key_value_heads": 2}
GEMMA = DECODER | {
    "num_hidden_layers": 6,
    "head_dim": 32,
    "query_pre_attn_scalar": 32,
    "sliding_window": 8,
    "rope_scaling": {"rope_type": "linear", "factor": 8.0},
}
VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
LLAMA3_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}
YARN = {"rope_type": "yarn", "rope_theta": 500.0, "factor": 4.0, "original_max_position_embeddings": 128}
MINISTRAL_YARN = YARN | {
    "original_max_position_embeddings": 16,
    "factor": 32.0,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
    "llama_4_scaling_beta": 0.2,
}
LONGROPE = {"rope_type": "longrope", "short_factor": [1.0, 1.5, 2, 2.5, 3, 4], "long_factor": [9.0] * 6}
QWEN35 = DECODER | {
    "num_hidden_layers": 4,
    "head_dim": 64,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 6,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 500.0,
        "partial_rotary_factor": 0.25,
        "mrope_section": [3, 3, 2],
    },
}
QWEN_VISION = {"hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2, "out_hidden_size": 64}
GEMMA4 = DECODER | {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "head_dim": 16,
    "global_head_dim": 32,
    "sliding_window": 8,
    "final_logit_softcapping": 10.0,
}
SMALL_GEMMA4 = GEMMA4 | {
    "hidden_size_per_layer_input": 8,
    "vocab_size_per_layer_input": VOCABULARY,
    "num_kv_shared_layers": 2,
    "use_double_wide_mlp": True,
}
LARGE_GEMMA4 = GEMMA4 | {
    "hidden_size_per_layer_input": 0,
    "attention_k_eq_v": True,
    "num_global_key_value_heads": 1,
}
EXPERTS = {"num_experts": 4, "moe_intermediate_size": 32}

MODELS = {
    "llama3": ("llama", DECODER | {"rope_parameters": LLAMA3_ROPE, "head_dim": 32}, "llama-bpe"),
    "smollm2": ("llama", DECODER | {"tie_word_embeddings": True}, "smollm"),
    "llama2": ("llama", DECODER | {"attention_bias": True, "mlp_bias": True}, "legacy"),
    "mistral": ("mistral", DECODER | {"sliding_window": 256}, "metaspace"),
    "mistral3": (
        "mistral3",
        {
            "text_config": DECODER | {"model_type": "mistral", "sliding_window": None},
            "vision_config": VISION | {"model_type": "pixtral"},
        },
        "tekken",
    ),
    "ministral3": (
        "mistral3",
        {
            "text_config": DECODER
            | {"model_type": "ministral3", "head_dim": 32, "rope_parameters": MINISTRAL_YARN},
            "vision_config": VISION | {"model_type": "pixtral"},
        },
        "tekken",
    ),
    "qwen2": ("qwen2", DECODER | {"rope_parameters": YARN}, "qwen2"),
    "qwen3": ("qwen3", DECODER | {"head_dim": 32}, "qwen2"),
    "qwen3_moe": (
        "qwen3_moe",
        DECODER
        | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "norm_topk_prob": True},
        "qwen2",
    ),
    "gemma3_text": ("gemma3_text", GEMMA, "gemma"),
    "gemma3": ("gemma3", {"text_config": GEMMA, "vision_config": VISION, "mm_tokens_per_image": 4}, "gemma"),
    "gemma4": ("gemma4", {"text_config": SMALL_GEMMA4}, "gemma"),
    "gemma4_moe": (
        "gemma4_text",
        LARGE_GEMMA4 | EXPERTS | {"enable_moe_block": True, "top_k_experts": 2},
        "gemma",
    ),
    "gemma4_unified": ("gemma4_unified", {"text_config": LARGE_GEMMA4}, "gemma"),
    "qwen3_5": ("qwen3_5", {"text_config": QWEN35, "vision_config": QWEN_VISION}, "qwen35"),
    "qwen3_5_moe": (
        "qwen3_5_moe_text",
        QWEN35 | EXPERTS | {"num_experts_per_tok": 2, "shared_expert_intermediate_size": 64},
        "qwen35",
    ),
    "phi3": ("phi3", DECODER | {"original_max_position_embeddings": 512}, "phi3"),
    "phi4": ("phi3", DECODER | {"original_max_position_embeddings": 512}, "dbrx"),
    "phi4_mini": (
        "phi3",
        DECODER
        | {
            "original_max_position_embeddings": 256,
            "partial_rotary_factor": 0.75,
            "rope_parameters": LONGROPE,
            "tie_word_embeddings": True,
        },
        "gpt-4o",
    ),
    "gpt2": ("gpt2", SIZES, "gpt-2"),
    "gpt_neox": ("gpt_neox", SIZES | {"intermediate_size": 96}, "gpt-2"),
}
"""The model type, its config and the kind of tokenizer."""

_SPLITS = {
    "llama-bpe": vocabulary.LLAMA3_SPLIT,
    "dbrx": vocabulary.LLAMA3_SPLIT,
    "qwen2": vocabulary.QWEN2_SPLIT,
    "qwen35": vocabulary.QWEN35_SPLIT,
    "tekken": vocabulary.TEKKEN_SPLIT,
    "gpt-4o": vocabulary.O200K_SPLIT,
}


def reasoning_template(*, stored: str, asked: str) -> str:
    """A template that opens an answer without reasoning with ``stored``, and ends its prompt with ``asked``."""
    return (
        "{% for m in messages %}{{ '<|turn|>' + m.role + '\n' }}"
        "{% if m.reasoning_content %}{{ '<think>\n' + m.reasoning_content + '\n</think>\n\n' }}"
        "{% elif m.role == 'assistant' %}{{ '"
        + stored
        + "' }}{% endif %}{{ m.content + '<|done|>\n' }}{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|turn|>assistant\n" + asked + "' }}{% endif %}"
    )


@functools.cache
def _trained(byte_level: bool) -> tuple[dict[str, int], list[tuple[str, str]]]:
    """Learn merges without splitting the text, so that a wrong pre-tokenizer yields different tokens."""
    result = Tokenizer(models.BPE())
    alphabet = pre_tokenizers.ByteLevel.alphabet() if byte_level else []
    if byte_level:
        result.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    text = TEXT if byte_level else TEXT.replace("🦜", "").replace(" ", vocabulary.SPACE)
    pieces = [text[start : start + 4] for start in range(len(text))]
    trainer = trainers.BpeTrainer(vocab_size=420, initial_alphabet=alphabet, show_progress=False)
    result.train_from_iterator(pieces, trainer)
    model = json.loads(result.to_str())["model"]
    return model["vocab"], [tuple(pair) for pair in model["merges"]]


def _byte_level(kind: str) -> Tokenizer:
    pieces, merges = _trained(True)
    ids = {piece: number for number, piece in enumerate([*SPECIAL, *pieces])}
    result = Tokenizer(models.BPE(ids, merges, ignore_merges=kind in ("llama-bpe", "tekken")))
    steps = [pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=kind not in _SPLITS)]
    if kind in _SPLITS:
        steps.insert(0, pre_tokenizers.Split(Regex(_SPLITS[kind]), "isolated"))
    if kind == "smollm":
        steps.insert(0, pre_tokenizers.Digits(individual_digits=True))
    result.pre_tokenizer, result.decoder = pre_tokenizers.Sequence(steps), decoders.ByteLevel()
    return result


def _sentencepiece(kind: str) -> Tokenizer:
    pieces, space = _trained(False)[0], vocabulary.SPACE
    ids = {
        piece: number
        for number, piece in enumerate([*SPECIAL, *map("<0x{:02X}>".format, range(256)), *pieces])
    }
    splits = [(piece[:cut], piece[cut:]) for piece in pieces for cut in range(1, len(piece))]
    merges = [(left, right) for left, right in splits if left in pieces and right in pieces]
    result = Tokenizer(models.BPE(ids, merges, unk_token="<unk>", byte_fallback=True))
    if kind == "metaspace":
        result.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    elif kind == "gemma":
        result.normalizer = normalizers.Replace(" ", space)
        result.pre_tokenizer = pre_tokenizers.Split(" ", "merged_with_previous")
        result.add_tokens([AddedToken(text, normalized=False) for text in ("\n", "\n\n", 2 * space)])
    else:
        result.normalizer = normalizers.Sequence(
            [normalizers.Prepend(space), normalizers.Replace(" ", space)]
        )
    return result


def tokenizer_of(kind: str) -> Tokenizer:
    result = _sentencepiece(kind) if kind in ("legacy", "metaspace", "gemma", "phi3") else _byte_level(kind)
    stripping = {"</s>", "<|turn|>", "<|done|>"} if kind == "phi3" else set()
    result.add_special_tokens([AddedToken(text, rstrip=text in stripping, special=True) for text in SPECIAL])
    if kind in ("legacy", "metaspace", "gemma", "llama-bpe", "tekken"):
        result.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return result


def save_model(directory: Path, name: str, *, template: str = "", dtype=torch.float32, **changes) -> None:
    """Save one of ``MODELS`` with weights that are large enough for every layer to affect the logits."""
    model_type, fields, tokenizer = MODELS[name]
    config = transformers.AutoConfig.for_model(model_type, **json.loads(json.dumps(fields | changes)))
    auto = (
        transformers.AutoModelForImageTextToText
        if "text_config" in fields
        else transformers.AutoModelForCausalLM
    )
    torch.manual_seed(0)
    model = auto.from_config(config)
    for parameter in model.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter)
    for key, buffer in model.named_buffers():
        if key.endswith("layer_scalar"):
            buffer.uniform_(0.7, 1.3)
    # Make the likeliest token a word: Ollama reports no probability for a token that is not valid text.
    words = [
        number
        for text, number in tokenizer_of(tokenizer).get_vocab().items()
        if text.isascii() and text.isalpha()
    ]
    model.get_output_embeddings().weight.data[words] *= 3
    model.to(dtype).save_pretrained(directory)
    tokenizer_of(tokenizer).save(str(directory / "tokenizer.json"))
    settings = {"bos_token": "<s>", "eos_token": "</s>", "tokenizer_class": "PreTrainedTokenizerFast"}
    (directory / "tokenizer_config.json").write_text(json.dumps(settings))
    if template:
        (directory / "chat_template.jinja").write_text(template)


def tuned_model(
    directory: Path, *, lora: bool = True, tokens=()
) -> tuple[TunedModel, dict[str, torch.Tensor]]:
    """Return the model in ``directory`` with changed weights, and those weights."""
    pretrained = Pretrained.read(directory)
    rows = f"train_tokens = {json.dumps(tokens)}\n" if tokens else ""
    spec = parse_run_spec(TUNED + (f"[model.lora]\nrank = 4\n{rows}" if lora else ""))
    template = ModelEncoder(pretrained).template
    task = TunedModel(spec, pretrained, template, device=torch.device("cpu"), folder=directory)
    generator = torch.Generator().manual_seed(0)
    trained = {name: value for name, value in task.model.named_parameters() if value.requires_grad}
    for value in trained.values():
        value.data = value.data + 0.05 * torch.randn(value.shape, generator=generator)
    return task, {name: value.detach().clone() for name, value in trained.items()}


def exported(tmp_path: Path, name: str, **options) -> tuple[Path, TunedModel]:
    """Export a LoRA fine-tune of one of ``MODELS``."""
    save_model(tmp_path / "base", name, **options)
    task, weights = tuned_model(tmp_path / "base")
    write_gguf(tmp_path / "model.gguf", task, weights, name="parrots", run="ab12")
    return tmp_path / "model.gguf", task
