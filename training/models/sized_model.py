"""Chooses the architecture of a new model from its number of parameters (``--size``).

The model is a Qwen3, which is a Llama with QK norm, so transformers and llama.cpp load it. Its embeddings are tied,
because every merge would have to send a separate head. A spec names only the size, so another shape for the same size
would be another run.
"""

import json
import math
from dataclasses import dataclass, replace
from typing import Any

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import PretrainedError, as_json
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.sizes import size_text

HEAD_SIZES = (
    dict.fromkeys(range(32, 256, 32), 32)
    | dict.fromkeys(range(256, 768, 128), 64)
    | dict.fromkeys(range(768, 3072, 256), 128)
)
"""By width. Attention kernels are fastest with heads of 128, but a narrow model still needs several heads."""
MLP_RATIO = 3
"""The MLP's width relative to the model's, as in Qwen3. It is then adjusted to reach the size."""
BASE_LAYERS, WIDTH_PER_LAYER = 3, 96
"""The preferred depth: 11 layers at a width of 768, where nanochat has 12. Wide layers use a GPU better."""
VOCABULARY_MULTIPLE = 64
"""Tensor cores are slow on matrices of other sizes."""
POSITIONS, ROPE_BASE = 32_768, 100_000.0
"""Qwen3's longest context, and nanochat's base of the rotary embeddings."""

_TOKEN_KEYS = ("bos_token_id", "eos_token_id")


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    vocabulary: int
    width: int
    layers: int
    mlp_width: int

    @property
    def head_size(self) -> int:
        return HEAD_SIZES[self.width]

    @property
    def heads(self) -> int:
        return self.width // self.head_size

    @property
    def key_value_heads(self) -> int:
        return self.heads if self.heads % 2 else self.heads // 2

    @property
    def layer_parameters(self) -> int:
        attention = 2 * (self.heads + self.key_value_heads) * self.head_size * self.width
        norms = 2 * (self.width + self.head_size)
        return attention + 3 * self.mlp_width * self.width + norms

    @property
    def parameters(self) -> int:
        return (self.vocabulary + 1) * self.width + self.layers * self.layer_parameters

    def config(self) -> dict[str, Any]:
        return {
            "model_type": "qwen3",
            "architectures": ["Qwen3ForCausalLM"],
            "vocab_size": self.vocabulary,
            "hidden_size": self.width,
            "num_hidden_layers": self.layers,
            "intermediate_size": self.mlp_width,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.key_value_heads,
            "head_dim": self.head_size,
            "hidden_act": "silu",
            "rms_norm_eps": 1e-6,
            "max_position_embeddings": POSITIONS,
            "rope_theta": ROPE_BASE,
            "tie_word_embeddings": True,
        }


def shape_for(size: int, tokens: int) -> Shape:
    """Return a shape with about ``size`` parameters, including the embeddings of ``tokens``. Raises PretrainedError."""
    vocabulary = math.ceil(tokens / VOCABULARY_MULTIPLE) * VOCABULARY_MULTIPLE
    shallow = [
        Shape(vocabulary=vocabulary, width=width, layers=1, mlp_width=MLP_RATIO * width)
        for width in HEAD_SIZES
    ]
    if size < shallow[0].parameters:
        enough = 10 ** math.ceil(math.log10(shallow[0].parameters))
        raise PretrainedError(
            f"a model with this tokenizer cannot have only {size_text(size)} parameters",
            why=f"the embeddings of its {tokens:,} tokens would leave no room for a layer",
            fix=[f"choose a larger size: --size {size_text(enough)}", "or a --model with fewer tokens"],
        )
    candidates = [_deepened(shape, size) for shape in shallow if shape.parameters <= size]
    best = min(candidates, key=lambda shape: abs(math.log(shape.layers / _preferred_layers(shape))))
    # With a large vocabulary, the next width may not fit, and would leave this one with very many layers.
    layers = min(best.layers, round(2 * _preferred_layers(best)))
    return _with_fitted_mlp(replace(best, layers=layers), size)


def with_size(model: Pretrained, size: int) -> Pretrained:
    """Return a model of about ``size`` parameters with the tokenizer of ``model``. Raises PretrainedError."""
    ids = huggingface.open_tokenizer(model.tokenizer, None).get_vocab().values()
    fields = json.loads(model.config)
    # Some tokenizers, such as GPT-2's, leave it to the model's config to name these tokens.
    special = {key: fields[key] for key in _TOKEN_KEYS if key in fields}
    return replace(model, config=as_json(shape_for(size, max(ids, default=0) + 1).config() | special))


def _preferred_layers(shape: Shape) -> float:
    return BASE_LAYERS + shape.width / WIDTH_PER_LAYER


def _deepened(shape: Shape, size: int) -> Shape:
    return replace(shape, layers=shape.layers + round((size - shape.parameters) / shape.layer_parameters))


def _with_fitted_mlp(shape: Shape, size: int) -> Shape:
    missing = (size - shape.parameters) / (3 * shape.width * shape.layers)
    return replace(shape, mlp_width=shape.mlp_width + round(missing / shape.head_size) * shape.head_size)
