"""The architectures that can be written as GGUF: their hyperparameters and their tensors in llama.cpp's layout.

llama.cpp hard-codes parts of each architecture, such as the activation function. A config that deviates from
them would load and compute something else, so it is rejected.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, NamedTuple

import gguf
import torch
from torch import Tensor

from gossamer.training.publish.gguf.errors import unsupported

MULTIMODAL_TYPES = ("gemma3", "mistral3")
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
        writer.add_head_count_kv(getattr(config, "num_key_value_heads", config.num_attention_heads))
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
        writer.add_feed_forward_length(self.config.intermediate_size)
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
    "gpt2": Gpt2,
    "gpt_neox": GptNeoX,
    "llama": Llama,
    "ministral3": Ministral3,
    "mistral": Llama,
    "phi3": Phi3,
    "qwen2": Qwen2,
    "qwen3": Qwen3,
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
