"""The architectures that can be written as GGUF: their hyperparameters and their tensors in llama.cpp's layout.

llama.cpp hard-codes parts of each architecture, such as the activation function. A config that deviates from
them would load and compute something else, so it is rejected.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, NamedTuple

import gguf
import torch
from torch import Tensor

from gossamer.training.publish.gguf.errors import unsupported

MULTIMODAL_TYPES = ("gemma3", "gemma4", "gemma4_unified", "mistral3", "qwen3_5", "qwen3_5_moe")
"""Of these models, only the text decoder is converted."""

_TANH_GELU = ("gelu_new", "gelu_fast", "gelu_pytorch_tanh")
_DECODER_PREFIX = "language_model."
_EXPERT = re.compile(r"(.*\.experts)\.(\d+)\.(\w+)\.weight")


class Part(NamedTuple):
    """The values of a GGUF tensor, or of one expert in it."""

    name: str
    values: Tensor
    expert: int = 0


class Architecture:
    """A decoder with RMSNorm, rotary position embeddings and a gated MLP, unless a subclass says otherwise."""

    arch: ClassVar[gguf.MODEL_ARCH]
    required: ClassVar[Mapping[str, tuple[object, ...]]] = {"hidden_act": ("silu",)}
    """The values that llama.cpp supports, by config key."""
    rope_types: ClassVar[tuple[str, ...]] = ("default", "linear", "yarn")
    required_of_yarn: ClassVar[Mapping[str, tuple[object, ...]]] = {
        "beta_fast": (32, None),
        "beta_slow": (1, None),
        "truncate": (True, None),
        **dict.fromkeys(("attention_factor", "mscale", "mscale_all_dim"), (None,)),
    }

    def __init__(self, model: Any) -> None:
        """``model`` may be on the ``meta`` device. Raises GgufError if llama.cpp would compute something else."""
        self.config = model.config.get_text_config()
        self.is_multimodal = self.config is not model.config
        self._model = model
        self._names = gguf.get_tensor_name_map(self.arch, self.config.num_hidden_layers)
        for key, supported in self.required.items():
            self._require(key, getattr(self.config, key), supported)

    @property
    def name(self) -> str:
        return gguf.MODEL_ARCH_NAMES[self.arch]

    @property
    def head_size(self) -> int:
        config = self.config
        return int(getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads)

    @property
    def _key_value_heads(self) -> int | list[int]:
        return int(getattr(self.config, "num_key_value_heads", self.config.num_attention_heads))

    @property
    def _mlp_width(self) -> int | list[int]:
        return int(self.config.intermediate_size)

    @property
    def context(self) -> int:
        """The longest exact context. llama.cpp ignores the sliding window of most architectures."""
        positions = self.config.max_position_embeddings
        return int(min(positions, getattr(self.config, "sliding_window", None) or positions))

    def describe(self, writer: gguf.GGUFWriter) -> None:
        """Add the hyperparameters to ``writer``. Raises GgufError."""
        config = self.config
        writer.add_context_length(self.context)
        writer.add_block_count(config.num_hidden_layers)
        writer.add_embedding_length(config.hidden_size)
        writer.add_head_count(config.num_attention_heads)
        writer.add_head_count_kv(self._key_value_heads)
        writer.add_key_length(self.head_size)
        writer.add_value_length(self.head_size)
        self._describe_layers(writer)

    def planned_parts(self) -> Iterator[Part]:
        """Yield all tensors that come from the model's weights, without values. Raises GgufError."""
        for name, parameter in self._model.named_parameters():
            parts = list(self.convert(name, parameter))
            if not parts and self._is_in_decoder(name):
                raise unsupported(f"llama.cpp's {self.name} architecture has no place for the tensor {name}")
            yield from parts

    def computed_parts(self) -> Iterator[Part]:
        """Yield the tensors that llama.cpp needs in addition to the weights."""
        yield from ()

    def convert(self, name: str, tensor: Tensor) -> Iterator[Part]:
        """Yield the GGUF tensors for a checkpoint's tensor: none for a buffer or a vision tower's weight."""
        plain = name.replace(_DECODER_PREFIX, "")
        target = self._names.get_name(plain, (".weight", ".bias")) or self._names.get_name(
            f"{self._model.base_model_prefix}.{plain}", (".weight", ".bias")
        )
        if target is not None and self._is_in_decoder(name):
            yield Part(target, self._rearranged(target, tensor))

    def _is_in_decoder(self, name: str) -> bool:
        return not self.is_multimodal or _DECODER_PREFIX in name or name.startswith("lm_head.")

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        return tensor

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        writer.add_feed_forward_length(self._mlp_width)
        writer.add_layer_norm_rms_eps(self.config.rms_norm_eps)
        self._describe_rope(writer)

    @property
    def _rope(self) -> Mapping[str, Any]:
        return dict(self.config.rope_parameters)

    def _rotary_embedding(self) -> Any:
        """Build the model's rotary embedding with real values."""
        return type(self._model.get_decoder().rotary_emb)(self.config)

    def _describe_rope(self, writer: gguf.GGUFWriter) -> None:
        rope, kind = self._rope, self._rope["rope_type"]
        self._require("rope_type", kind, self.rope_types)
        writer.add_rope_freq_base(rope["rope_theta"])
        writer.add_rope_dimension_count(int(self.head_size * rope.get("partial_rotary_factor", 1.0)))
        if kind in ("linear", "yarn"):
            writer.add_rope_scaling_type(gguf.RopeScalingType(kind))
            writer.add_rope_scaling_factor(rope["factor"])
        if kind == "yarn":
            for key, supported in self.required_of_yarn.items():
                self._require(key, rope.get(key), supported)
        if kind in ("yarn", "longrope"):
            writer.add_rope_scaling_orig_ctx_len(rope["original_max_position_embeddings"])
        if kind == "longrope":
            writer.add_rope_scaling_attn_factors(self._rotary_embedding().attention_scaling)

    def _require(self, key: str, value: object, supported: tuple[object, ...]) -> None:
        if value not in supported:
            raise unsupported(
                f"its config sets {key} to {value!r:.80}; for {self.name}, gossamer supports {supported[0]!r:.80}"
            )


class Llama(Architecture):
    arch = gguf.MODEL_ARCH.LLAMA
    rope_types = (*Architecture.rope_types, "llama3")

    def computed_parts(self) -> Iterator[Part]:
        if self._rope["rope_type"] == "llama3":
            unscaled = self._rope["rope_theta"] ** -(torch.arange(0, self.head_size, 2) / self.head_size)
            yield Part("rope_freqs.weight", unscaled / self._rotary_embedding().inv_freq)

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        if ".attn_q." not in name and ".attn_k." not in name:
            return tensor
        # transformers rotates the two halves of a head against each other, and llama.cpp adjacent pairs.
        return torch.unflatten(tensor, 0, (-1, 2, self.head_size // 2)).transpose(1, 2).flatten(0, 2)


class Ministral3(Llama):
    """Uses YaRN without its attention factor, and scales queries by their position instead."""

    arch = gguf.MODEL_ARCH.MISTRAL3
    rope_types = ("yarn",)
    required_of_yarn: ClassVar = {**Llama.required_of_yarn, "mscale": (1,), "mscale_all_dim": (1,)}

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        super()._describe_layers(writer)
        beta = self._rope["llama_4_scaling_beta"]
        writer.add_rope_scaling_yarn_log_mul(1.0)
        writer.add_attn_temperature_scale(beta)
        # Ollama reads the same values from other keys.
        for key, value in {
            "scaling.mscale": 1.0,
            "scaling.mscale_all_dim": 1.0,
            "scaling_beta": beta,
        }.items():
            writer.add_float32(f"{self.name}.rope.{key}", value)


class Qwen2(Architecture):
    arch = gguf.MODEL_ARCH.QWEN2

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        self._require(
            "head_dim", self.head_size, (self.config.hidden_size // self.config.num_attention_heads,)
        )
        super()._describe_layers(writer)


class Qwen3(Architecture):
    arch = gguf.MODEL_ARCH.QWEN3
    required: ClassVar = {**Architecture.required, "attention_bias": (False,)}


class Qwen3Moe(Qwen3):
    arch = gguf.MODEL_ARCH.QWEN3MOE
    required: ClassVar = {
        **Qwen3.required,
        "norm_topk_prob": (True,),
        "decoder_sparse_step": (1,),
        "mlp_only_layers": ([], None),
    }

    def convert(self, name: str, tensor: Tensor) -> Iterator[Part]:
        """Checkpoints store the experts one by one or stacked, and llama.cpp stacks each projection separately."""
        if match := _EXPERT.fullmatch(name):
            for part in super().convert(f"{match[1]}.{match[3]}.weight", tensor):
                yield part._replace(expert=int(match[2]))
        elif name.endswith(".experts.gate_up_proj"):
            for projection, half in zip(("gate", "up"), tensor.chunk(2, dim=1), strict=True):
                yield from super().convert(f"{name.replace('gate_up', projection)}.weight", half)
        else:
            yield from super().convert(f"{name}.weight" if name.endswith(".down_proj") else name, tensor)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        super()._describe_layers(writer)
        writer.add_expert_count(self.config.num_experts)
        writer.add_expert_used_count(self.config.num_experts_per_tok)
        writer.add_expert_feed_forward_length(self.config.moe_intermediate_size)


class Qwen35(Qwen3):
    """Most layers have gated DeltaNet instead of attention. The layer for multi-token prediction is left out."""

    arch = gguf.MODEL_ARCH.QWEN35
    rope_types = ("default",)

    def convert(self, name: str, tensor: Tensor) -> Iterator[Part]:
        return super().convert(name.replace(".dt_bias", ".dt_proj.bias"), tensor)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        config, kinds = self.config, list(self.config.layer_types)
        period = 1 + [*kinds, "full_attention"].index("full_attention")
        pattern = [
            "linear_attention" if (layer + 1) % period else "full_attention" for layer in range(len(kinds))
        ]
        self._require("layer_types", kinds, (pattern,))
        self._require("linear_value_head_dim", config.linear_value_head_dim, (config.linear_key_head_dim,))
        super()._describe_layers(writer)
        writer.add_rope_dimension_sections([*self._rotary_embedding().mrope_section, 0])
        writer.add_full_attention_interval(period)
        writer.add_ssm_conv_kernel(config.linear_conv_kernel_dim)
        writer.add_ssm_state_size(config.linear_key_head_dim)
        writer.add_ssm_group_count(config.linear_num_key_heads)
        writer.add_ssm_time_step_rank(config.linear_num_value_heads)
        writer.add_ssm_inner_size(config.linear_num_value_heads * config.linear_value_head_dim)

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        match name.removesuffix(".weight").removesuffix(".bias").rpartition(".")[2]:
            case "attn_qkv" | "ssm_conv1d":
                keys_end = 2 * self.config.linear_num_key_heads * self.config.linear_key_head_dim
                return torch.cat([tensor[:keys_end], self._interleaved(tensor[keys_end:])]).flatten(1)
            case "attn_gate" | "ssm_alpha" | "ssm_beta" | "ssm_dt":
                return self._interleaved(tensor)
            case "ssm_a":
                return -self._interleaved(tensor).float().exp()
            case "ssm_out":
                return self._interleaved(tensor.T).T
            case "ffn_gate_inp_shexp":
                return tensor.flatten()
            case kind if kind.endswith("norm") and kind != "ssm_norm":
                return tensor.float() + 1
        return tensor

    def _interleaved(self, tensor: Tensor) -> Tensor:
        """transformers keeps the value heads of each key head together, and llama.cpp cycles through the key heads."""
        keys, values = self.config.linear_num_key_heads, self.config.linear_num_value_heads
        return torch.unflatten(tensor, 0, (keys, values // keys, -1)).transpose(0, 1).flatten(0, 2)


class Qwen35Moe(Qwen35, Qwen3Moe):
    arch = gguf.MODEL_ARCH.QWEN35MOE
    required: ClassVar = Qwen3.required

    @property
    def _mlp_width(self) -> int:
        return int(self.config.shared_expert_intermediate_size)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        super()._describe_layers(writer)
        writer.add_expert_shared_feed_forward_length(self._mlp_width)


class Gemma3(Architecture):
    arch = gguf.MODEL_ARCH.GEMMA3
    required: ClassVar = {
        "hidden_activation": _TANH_GELU,
        "attention_bias": (False,),
        "attn_logit_softcapping": (None,),
        "final_logit_softcapping": (None,),
        "use_bidirectional_attention": (False, None),
    }
    rope_types = ("default", "linear")

    GLOBAL_LAYER_PERIOD = 6
    LAYERS_OF_27B = 62
    """llama.cpp recognizes the 27B model by its depth, and scales its attention differently."""

    @property
    def context(self) -> int:
        return int(self.config.max_position_embeddings)

    @property
    def _rope(self) -> Mapping[str, Any]:
        return dict(self.config.rope_parameters["full_attention"])

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        config, layers = self.config, self.config.num_hidden_layers
        pattern = [
            "sliding_attention" if (layer + 1) % self.GLOBAL_LAYER_PERIOD else "full_attention"
            for layer in range(layers)
        ]
        self._require("layer_types", list(config.layer_types), (pattern,))
        local = config.rope_parameters["sliding_attention"]
        self._require("the local rope_type", local["rope_type"], ("default",))
        self._require("rope_local_base_freq", local["rope_theta"], (10_000,))
        is_27b = layers == self.LAYERS_OF_27B
        scalar = config.hidden_size // config.num_attention_heads if is_27b else self.head_size
        self._require("query_pre_attn_scalar", config.query_pre_attn_scalar, (scalar,))
        super()._describe_layers(writer)
        writer.add_sliding_window(config.sliding_window)

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        # Gemma's norms multiply by 1 + weight.
        return tensor.float() + 1 if name.endswith("norm.weight") else tensor


class Gemma4(Architecture):
    """Local and global layers have different heads, and the last layers may reuse earlier keys and values."""

    arch = gguf.MODEL_ARCH.GEMMA4
    required: ClassVar = {
        "hidden_activation": _TANH_GELU,
        "attention_bias": (False,),
        "use_bidirectional_attention": (None, "vision"),
    }

    ROUTER_SCALES: ClassVar = {"scale": "ffn_gate_inp.scale", "per_expert_scale": "ffn_down_exps.scale"}
    UNROTATED = 1e30
    """llama.cpp rotates whole heads, so the frequencies of the other dimensions are divided by this."""

    @property
    def context(self) -> int:
        return int(self.config.max_position_embeddings)

    @property
    def head_size(self) -> int:
        return int(self._layers[-1].self_attn.head_dim)  # The last layer is always global.

    @property
    def _layers(self) -> Any:
        return self._model.get_decoder().layers

    @property
    def _key_value_heads(self) -> list[int]:
        return [
            self.config.num_attention_heads // layer.self_attn.num_key_value_groups for layer in self._layers
        ]

    @property
    def _mlp_width(self) -> list[int]:
        return [layer.mlp.up_proj.out_features for layer in self._layers]

    @property
    def _rope(self) -> Mapping[str, Any]:
        return dict(self.config.rope_parameters["full_attention"])

    def planned_parts(self) -> Iterator[Part]:
        yield from super().planned_parts()
        for name, buffer in self._model.named_buffers():
            if name.endswith(".layer_scalar"):
                yield from self.convert(name, buffer)

    def computed_parts(self) -> Iterator[Part]:
        unscaled = self._rope["rope_theta"] ** -(torch.arange(0, self.head_size, 2) / self.head_size)
        divisors = unscaled / self._rotary_embedding().full_attention_inv_freq
        yield Part("rope_freqs.weight", divisors.clamp(max=self.UNROTATED))

    def convert(self, name: str, tensor: Tensor) -> Iterator[Part]:
        if (match := re.search(r"\.(\d+)\.router\.(\w+)$", name)) and match[2] in self.ROUTER_SCALES:
            yield Part(f"blk.{match[1]}.{self.ROUTER_SCALES[match[2]]}", tensor)
        else:
            yield from super().convert(f"{name.removesuffix('.weight')}.weight", tensor)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        config, kinds = self.config, list(self.config.layer_types)
        self._require("the first of layer_types", kinds[0], ("sliding_attention",))
        if shared := config.num_kv_shared_layers:
            self._require("the last unshared layer_types", kinds[:-shared][-2:], ([kinds[0], kinds[-1]],))
        super()._describe_layers(writer)
        writer.add_sliding_window(config.sliding_window)
        writer.add_sliding_window_pattern([kind == kinds[0] for kind in kinds])
        writer.add_shared_kv_layers(shared)
        writer.add_embedding_length_per_layer_input(getattr(config, "hidden_size_per_layer_input", None) or 0)
        writer.add_final_logit_softcapping(config.final_logit_softcapping or 0.0)
        for add in (
            writer.add_key_length_swa,
            writer.add_value_length_swa,
            writer.add_rope_dimension_count_swa,
        ):
            add(self._layers[0].self_attn.head_dim)
        if getattr(config, "enable_moe_block", False):
            writer.add_expert_count(config.num_experts)
            writer.add_expert_used_count(config.top_k_experts)
            writer.add_expert_feed_forward_length(config.moe_intermediate_size)

    def _describe_rope(self, writer: gguf.GGUFWriter) -> None:
        local = self.config.rope_parameters["sliding_attention"]
        self._require("rope_type", self._rope["rope_type"], ("proportional",))
        self._require("the local rope_type", local["rope_type"], ("default",))
        writer.add_rope_freq_base(self._rope["rope_theta"])
        writer.add_rope_freq_base_swa(local["rope_theta"])
        writer.add_rope_dimension_count(self.head_size)


class Phi3(Architecture):
    arch = gguf.MODEL_ARCH.PHI3
    rope_types = ("default", "longrope")

    def computed_parts(self) -> Iterator[Part]:
        if self._rope["rope_type"] == "longrope":
            for length in ("long", "short"):
                factors = torch.tensor(self._rope[f"{length}_factor"], dtype=torch.float32)
                yield Part(f"rope_factors_{length}.weight", factors)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        super()._describe_layers(writer)
        writer.add_sliding_window(0)  # Older versions of llama.cpp require the key.


class Gpt2(Architecture):
    arch = gguf.MODEL_ARCH.GPT2
    required: ClassVar = {
        "activation_function": _TANH_GELU,
        "scale_attn_weights": (True,),
        "scale_attn_by_inverse_layer_idx": (False,),
    }

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        writer.add_feed_forward_length(self.config.n_inner or 4 * self.config.hidden_size)
        writer.add_layer_norm_eps(self.config.layer_norm_epsilon)

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        # The linear layers are Conv1D modules, which store their weights transposed.
        return tensor.T if name.startswith("blk.") and tensor.dim() == 2 else tensor


class GptNeoX(Architecture):
    arch = gguf.MODEL_ARCH.GPTNEOX
    required: ClassVar = {
        "hidden_act": ("gelu", *_TANH_GELU),  # The tanh approximation is within 0.001 of the exact GELU.
        "attention_bias": (True,),
        "tie_word_embeddings": (False,),
    }
    rope_types = ("default",)

    def _describe_layers(self, writer: gguf.GGUFWriter) -> None:
        writer.add_feed_forward_length(self.config.intermediate_size)
        writer.add_layer_norm_eps(self.config.layer_norm_eps)
        writer.add_parallel_residual(self.config.use_parallel_residual)
        self._describe_rope(writer)

    def _rearranged(self, name: str, tensor: Tensor) -> Tensor:
        if ".attn_qkv." not in name:
            return tensor
        # transformers stores query, key and value head by head, and llama.cpp all queries first.
        return torch.unflatten(tensor, 0, (-1, 3, self.head_size)).transpose(0, 1).flatten(0, 2)


ARCHITECTURES: Mapping[str, type[Architecture]] = {
    "gemma3_text": Gemma3,
    "gemma4_text": Gemma4,
    "gemma4_unified_text": Gemma4,
    "gpt2": Gpt2,
    "gpt_neox": GptNeoX,
    "llama": Llama,
    "ministral3": Ministral3,
    "mistral": Llama,
    "phi3": Phi3,
    "qwen2": Qwen2,
    "qwen3": Qwen3,
    "qwen3_5_moe_text": Qwen35Moe,
    "qwen3_5_text": Qwen35,
    "qwen3_moe": Qwen3Moe,
}
"""By the ``model_type`` of the text decoder."""


def architecture_of(model: Any) -> Architecture:
    """Return the converter for ``model``, which may be on the ``meta`` device. Raises GgufError."""
    kind, decoder = model.config.model_type, model.config.get_text_config().model_type
    if decoder not in ARCHITECTURES or kind not in (decoder, *MULTIMODAL_TYPES):
        name = decoder if kind in MULTIMODAL_TYPES else kind
        raise unsupported(f"its architecture is {name}, and gossamer converts {', '.join(ARCHITECTURES)}")
    return ARCHITECTURES[decoder](model)
