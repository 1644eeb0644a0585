"""The dimensions of some published models, as configs from which transformers builds them."""

import json
import math
from collections import Counter
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.planning.pretraining import adapter_pretraining
from gossamer.node.planning.teaching.token_counts import OCCURRENCES_MIN, TokenCounts
from gossamer.training.inner.workload import Workload, workload_of
from gossamer.training.models.huggingface import inspect_config
from gossamer.training.spec.adapter_pretraining import USUAL_TOKENS
from gossamer.training.spec.defaults import fine_tuning_run
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.pretraining import pretraining_context
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, TextDataSpec, TrainSpec, WhitenedSpec
from gossamer.training.spec.token_rows import ROWS_MAX


def _config(
    family: tuple[str, str], layers: int, width: int, inner: int, heads: int, **more: Any
) -> dict[str, Any]:
    return {
        "model_type": family[0],
        "architectures": [family[1]],
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": inner,
        "num_attention_heads": heads,
        "num_key_value_heads": 8,
        "head_dim": 128,
        "vocab_size": 151_936 if family[0].startswith("qwen") else 128_256,
        "max_position_embeddings": 32_768,
        "tie_word_embeddings": False,
    } | more


_LLAMA, _QWEN = ("llama", "LlamaForCausalLM"), ("qwen3", "Qwen3ForCausalLM")

MODELS = {
    "Qwen3-0.6B": _config(_QWEN, 28, 1024, 3072, 16, tie_word_embeddings=True),
    "Qwen3-4B": _config(_QWEN, 36, 2560, 9728, 32, tie_word_embeddings=True),
    "Llama-3.1-8B": _config(_LLAMA, 32, 4096, 14_336, 32),
    "Qwen3-8B": _config(_QWEN, 36, 4096, 12_288, 32),
    "Qwen3-14B": _config(_QWEN, 40, 5120, 17_408, 40),
    "gpt-oss-20b": _config(
        ("gpt_oss", "GptOssForCausalLM"),
        *(24, 2880, 2880, 64),
        head_dim=64,
        vocab_size=201_088,
        num_local_experts=32,
        num_experts_per_tok=4,
        max_position_embeddings=131_072,
        quantization_config={"quant_method": "mxfp4"},
    ),
    "Qwen3-30B-A3B": _config(
        ("qwen3_moe", "Qwen3MoeForCausalLM"),
        *(48, 2048, 6144, 32),
        num_key_value_heads=4,
        num_experts=128,
        num_experts_per_tok=8,
        moe_intermediate_size=768,
    ),
    "Qwen3-32B": _config(_QWEN, 64, 5120, 25_600, 64),
    "Llama-3.1-70B": _config(_LLAMA, 80, 8192, 28_672, 64),
}

SMOLLM2_360M = _config(
    _LLAMA, 32, 960, 2560, 15, num_key_value_heads=5, head_dim=64, vocab_size=49_152, tie_word_embeddings=True
)

FOUR_BIT = {
    "quantization_config": {
        "quant_method": "bitsandbytes",
        "load_in_4bit": True,
        "bnb_4bit_quant_type": "nf4",
        "bnb_4bit_use_double_quant": True,
    }
}
"""What the config of a checkpoint in 4 bits adds."""


GEMMA_4_E2B = {
    "model_type": "gemma4",
    "architectures": ["Gemma4ForConditionalGeneration"],
    "vision_config": {},
    "audio_config": {},
    "text_config": {
        "hidden_size": 1536,
        "intermediate_size": 6144,
        "num_hidden_layers": 35,
        "num_key_value_heads": 1,
        "num_kv_shared_layers": 20,
        "use_double_wide_mlp": True,
        "final_logit_softcapping": 30.0,
        "layer_types": (["sliding_attention"] * 4 + ["full_attention"]) * 7,
    },
}


def spec_of(
    *, context: int = 1024, batch: int = 2, accumulate: int = 1, rank: int | None = 16, whitened: bool = False
) -> RunSpec:
    """Return a run with adapters of ``rank`` on all linear layers, or with full fine-tuning for None."""
    return RunSpec(
        name="memory",
        init="shared",
        optimizer=WhitenedSpec() if whitened else AdamWSpec(),
        model=HuggingFaceSpec(context=context, lora=UNSET if rank is None else LoraSpec(rank=rank)),
        data=TextDataSpec(),
        train=TrainSpec(batch=batch, accumulate=accumulate),
    )


def continued_pretraining_spec(config: dict[str, Any], tokens: int = USUAL_TOKENS) -> RunSpec:
    """Return the run with adapters that is planned for one member with a GPU and ``tokens`` of plain text.

    The text is assumed to have enough distinct tokens for all trained rows, and no founder's memory limits the rank.
    """
    info = inspect_config(json.dumps(config), context=1)
    model = HuggingFaceSpec(context=pretraining_context(info.positions, for_gpus=True), lora=LoraSpec())
    tuning = fine_tuning_run(
        "memory", model=model, source="text", parameters=info.parameters, accelerated=True
    )
    occurrences = Counter(dict.fromkeys(range(ROWS_MAX), OCCURRENCES_MIN))
    counts = TokenCounts(occurrences, text_bytes=0, special_ids=frozenset())
    rules = adapter_pretraining(info, counts, for_gpus=True)
    spec = rules.sized(rules.applied_to(tuning), tokens)
    return replace(spec, train=replace(spec.train, steps=math.ceil(tokens / spec.step_tokens)))


def workload_for(config: dict[str, Any], spec: RunSpec) -> Workload:
    workload = workload_of(spec, json.dumps(config))
    assert workload is not None
    return workload
