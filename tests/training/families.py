"""Tiny checkpoints of current model families, with the classes and tensor names that they have on the Hub."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.training.tiny_models import VOCABULARY, edit_json, tokenizer

Tensors = dict[str, torch.Tensor]

TEXT = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "vocab_size": VOCABULARY,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
# peft shortens lists of 20 or more target paths, so some models must have that many.
DEEP = TEXT | {"num_hidden_layers": 4}
VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
PATCHES = VISION | {"image_size": 28, "patch_size": 14}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
QWEN_VISION = {"hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2, "out_hidden_size": 32}
DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"] * 2,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
}
GEMMA_4 = DEEP | {
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "sliding_window": 4,
    "global_head_dim": 16,
    "vocab_size_per_layer_input": VOCABULARY,
    "final_logit_softcapping": 30.0,
}
GEMMA_4_VISION = VISION | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16}
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_n_groups": 1}
MISTRAL_3 = {
    "text_config": DEEP | {"model_type": "ministral3"},
    "vision_config": PATCHES | {"model_type": "pixtral", "head_dim": 8},
}
GPT_OSS = TEXT | {"num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 4}


def unchanged(tensors: Tensors) -> Tensors:
    return tensors


def with_unused(*names: str) -> Callable[[Tensors], Tensors]:
    """Add tensors that transformers does not load, such as the heads for multi-token prediction."""
    return lambda tensors: tensors | {name: torch.randn(4, 4) for name in names}


def llava_names(tensors: Tensors) -> Tensors:
    """Use the names of transformers 4, under which Gemma 3, Llama 3.2 and Mistral 3 were published."""

    def published(name: str) -> str:
        name = re.sub(r"^model\.language_model\.", "language_model.model.", name)
        name = re.sub(r"^lm_head\.", "language_model.lm_head.", name).removeprefix("model.")
        return re.sub(
            r"^vision_tower\.(?=embeddings|encoder|post_layernorm|head)", r"\g<0>vision_model.", name
        )

    return {published(name): tensor for name, tensor in tensors.items()}


def in_mxfp4(tensors: Tensors) -> Tensors:
    """Replace the experts by random mxfp4 blocks."""
    for name in [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        experts, inputs, outputs = tensors.pop(name).shape
        blocks = (experts, outputs, inputs // 32)
        tensors[f"{name}_blocks"] = torch.randint(256, (*blocks, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(120, 124, blocks, dtype=torch.uint8)
    return tensors


def in_fp8(tensors: Tensors) -> Tensors:
    """Quantize the decoder's layers with one scale each. Powers of two dequantize exactly in any dtype."""
    tensors = llava_names(tensors)
    for name in [name for name in tensors if re.fullmatch(r"language_model.*_proj\.weight", name)]:
        scale = (tensors[name].abs().max() / 448).log2().ceil().exp2()
        tensors[name] = (tensors[name] / scale).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = scale.bfloat16()
        tensors[name.replace(".weight", ".activation_scale")] = torch.tensor(0.5).bfloat16()
    return tensors


@dataclass(frozen=True)
class Family:
    architecture: str
    config: dict[str, Any]
    publish: Callable[[Tensors], Tensors] = unchanged
    """Turns the tensors that transformers saves into those on the Hub."""
    converted: bool = True
    """Whether transformers reverts its conversions when saving, and so stores one tensor per expert."""
    quantization: dict[str, Any] = field(default_factory=dict)

    def save(self, directory: Path) -> None:
        torch.manual_seed(0)
        model_class = getattr(transformers, self.architecture)
        model = model_class(model_class.config_class(**self.config))
        # With fresh weights, tokens barely affect each other, and a lost buffer would equal its default.
        for tensor in model.state_dict().values():
            if tensor.is_floating_point():
                tensor.add_(0.1 * torch.randn_like(tensor))
        model.save_pretrained(directory, save_original_format=self.converted)
        file = directory / "model.safetensors"
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        save_file(self.publish(tensors), file, metadata={"format": "pt"})
        if self.quantization:
            edit_json(directory / "config.json", quantization_config=self.quantization)
        tokenizer().save(str(directory / "tokenizer.json"))

    def load(self, directory: Path) -> Any:
        """Load a checkpoint with transformers alone, and check that no weight is missing or left over."""
        options = {}
        if "quantization_config" in (directory / "config.json").read_text():
            method = transformers.quantizers.AutoQuantizationConfig
            options["quantization_config"] = method.from_dict(self.quantization | {"dequantize": True})
        model, info = getattr(transformers, self.architecture).from_pretrained(
            directory, dtype=torch.float32, local_files_only=True, output_loading_info=True, **options
        )
        assert not info["missing_keys"]
        assert not info["unexpected_keys"] or options
        return model


FAMILIES = {
    "Qwen3": Family("Qwen3ForCausalLM", TEXT | {"tie_word_embeddings": True}),
    "Qwen3 MoE": Family("Qwen3MoeForCausalLM", TEXT | EXPERTS | {"num_experts": 12}),
    "Qwen3.5": Family(
        "Qwen3_5ForConditionalGeneration",
        {"text_config": DEEP | DELTA_NET, "vision_config": QWEN_VISION},
        with_unused("mtp.fc.weight"),
    ),
    "Qwen3.5 MoE": Family(
        "Qwen3_5MoeForConditionalGeneration",
        {
            "text_config": DEEP
            | DELTA_NET
            | EXPERTS
            | {"num_experts": 4, "shared_expert_intermediate_size": 16},
            "vision_config": QWEN_VISION,
        },
        with_unused("mtp.fc.weight"),
        converted=False,
    ),
    "Gemma 3, text only": Family("Gemma3ForCausalLM", TEXT | {"sliding_window": 4}),
    "Gemma 3": Family(
        "Gemma3ForConditionalGeneration",
        {"text_config": DEEP | {"sliding_window": 4}, "vision_config": PATCHES, "mm_tokens_per_image": 4},
        llava_names,
        converted=False,
    ),
    "Gemma 4": Family(
        "Gemma4ForConditionalGeneration",
        {
            "text_config": GEMMA_4 | {"hidden_size_per_layer_input": 8, "num_kv_shared_layers": 2},
            "vision_config": GEMMA_4_VISION | {"use_clipped_linears": True},
            "audio_config": {
                "hidden_size": 16,
                "num_hidden_layers": 1,
                "num_attention_heads": 2,
                "subsampling_conv_channels": [8, 4],
                "output_proj_dims": 16,
            },
        },
        with_unused("model.language_model.layers.3.self_attn.k_proj.weight"),
    ),
    "Gemma 4 MoE": Family(
        "Gemma4ForConditionalGeneration",
        {
            "text_config": GEMMA_4
            | {"hidden_size_per_layer_input": 0, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
            | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 16},
            "vision_config": GEMMA_4_VISION,
        },
    ),
    "Llama 3": Family(
        "LlamaForCausalLM",
        TEXT
        | {
            "rope_parameters": {
                "rope_type": "llama3",
                "rope_theta": 500000.0,
                "factor": 8.0,
                "low_freq_factor": 1.0,
                "high_freq_factor": 4.0,
                "original_max_position_embeddings": 256,
            }
        },
    ),
    "Llama 3.2 Vision": Family(
        "MllamaForConditionalGeneration",
        {
            "text_config": DEEP | {"cross_attention_layers": [1]},
            "vision_config": PATCHES
            | {"num_global_layers": 1, "intermediate_layers_indices": [0], "vision_output_dim": 32},
        },
        llava_names,
        converted=False,
    ),
    "Llama 4": Family(
        "Llama4ForConditionalGeneration",
        {
            "text_config": DEEP | {"num_local_experts": 4, "intermediate_size_mlp": 32},
            "vision_config": PATCHES
            | {"vision_output_dim": 16, "projector_input_dim": 16, "projector_output_dim": 16},
        },
    ),
    "Mistral 3": Family("Mistral3ForConditionalGeneration", MISTRAL_3, llava_names, converted=False),
    "Mistral 3 in FP8": Family(
        "Mistral3ForConditionalGeneration",
        MISTRAL_3,
        in_fp8,
        converted=False,
        quantization={
            "quant_method": "fp8",
            "activation_scheme": "static",
            "weight_block_size": None,
            "modules_to_not_convert": ["model.vision_tower", "model.multi_modal_projector", "lm_head"],
        },
    ),
    "Phi-3, Phi-4": Family("Phi3ForCausalLM", TEXT),
    "Phi-3.5 MoE": Family("PhimoeForCausalLM", TEXT | {"num_local_experts": 4}),
    "gpt-oss in mxfp4": Family(
        "GptOssForCausalLM",
        GPT_OSS,
        in_mxfp4,
        quantization={
            "quant_method": "mxfp4",
            "modules_to_not_convert": ["model.layers.*.self_attn", "model.layers.*.mlp.router", "lm_head"],
        },
    ),
    "GLM-4": Family("Glm4ForCausalLM", TEXT),
    "GLM-4.5": Family(
        "Glm4MoeForCausalLM",
        DEEP | EXPERTS | {"n_routed_experts": 4, "first_k_dense_replace": 1},
        with_unused("model.layers.46.eh_proj.weight"),
    ),
    "Granite 4 (Mamba)": Family(
        "GraniteMoeHybridForCausalLM",
        TEXT
        | MAMBA
        | {"layer_types": ["mamba", "attention"], "num_local_experts": 4, "shared_intermediate_size": 16},
    ),
    "Falcon-H1 (Mamba)": Family("FalconH1ForCausalLM", TEXT | MAMBA | {"mamba_d_ssm": 64}),
    "Nemotron-H (Mamba)": Family(
        "NemotronHForCausalLM",
        {key: value for key, value in TEXT.items() if key != "num_hidden_layers"}
        | EXPERTS
        | {"layers_block_type": ["mamba", "moe", "attention", "mlp"], "n_routed_experts": 4}
        | {"moe_shared_expert_intermediate_size": 16}
        | {"mamba_num_heads": 4, "mamba_head_dim": 16, "ssm_state_size": 8, "n_groups": 1},
    ),
    "Jamba (Mamba)": Family(
        "JambaForCausalLM",
        TEXT
        | {"attn_layer_period": 2, "attn_layer_offset": 1, "num_experts": 4}
        | {"mamba_d_state": 4, "use_mamba_kernels": False},
    ),
}
